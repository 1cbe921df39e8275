//go:build generators

// Package generators pins the plugins with which build.sh generates ticketlock/v1. It is a module of its own, so that applications
// do not depend on them.
package generators

import (
	_ "google.golang.org/grpc/cmd/protoc-gen-go-grpc"
	_ "google.golang.org/protobuf/cmd/protoc-gen-go"
)
