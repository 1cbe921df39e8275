package ticketlock

// This file provides the default endpoint, for a client that has none configured. Locks on a local server do not exclude those on a team's
// shared server, so there is no default if this machine was set up for another server. The client does not use the files of
// `ticketlock join` by itself, because that would send a developer's test run to production.

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
)

const (
	localEndpoint     = "http://127.0.0.1:8476"
	variablesBytesMax = 64 << 10
)

var (
	localServer        = regexp.MustCompile(`^(http://)?(127\.0\.0\.1|localhost):8476/?$`)
	endpointAssignment = regexp.MustCompile(`(?m)(?:^|\r)[^#\w\n]*(?:export +)?TICKETLOCK_ENDPOINT=["']?([^\s"']+)`)
)

// fallbackEndpoints returns the default endpoint. It fails if a file of `ticketlock join` names another server.
func fallbackEndpoints() ([]string, error) {
	if problem := describeOtherServer(); problem != "" {
		return nil, fmt.Errorf("no endpoint is configured, but %s, or pass an endpoint (%s for a local server)", problem, localEndpoint)
	}
	return []string{localEndpoint}, nil
}

func describeOtherServer() string {
	for _, folder := range joinDirs() {
		file := filepath.Join(folder, "client.env")
		text := readVariables(file)
		if bytes.ContainsRune(text, 0) {
			return file + " may point to another server, but is " + notUTF8
		}
		if namesOtherServer(text) {
			return file + " points to another server; load that file into the environment"
		}
	}
	return ""
}

func joinDirs() []string {
	var folders []string
	if home, err := os.UserHomeDir(); err == nil {
		folders = append(folders, filepath.Join(home, ".config", "ticketlock"))
	}
	if os.Geteuid() != 0 {
		folders = append(folders, userDirs()...)
	}
	return append(folders, "/etc/ticketlock")
}

// userDirs returns the current user's directories in /etc/ticketlock/users. It recognizes them by their token file, which other
// users cannot open. Getting the username from os/user would link applications against libc.
func userDirs() []string {
	var folders []string
	// Glob only fails for an invalid pattern.
	tokens, _ := filepath.Glob("/etc/ticketlock/users/*/client.token")
	for _, token := range tokens {
		if file, err := os.Open(token); err == nil {
			_ = file.Close()
			folders = append(folders, filepath.Dir(token))
		}
	}
	return folders
}

// readVariables returns nil if the file cannot be read.
func readVariables(file string) []byte {
	// Opening a named pipe would block.
	if info, err := os.Stat(file); err != nil || !info.Mode().IsRegular() || info.Size() > variablesBytesMax {
		return nil
	}
	text, _ := readText(file, "client.env")
	return text
}

func namesOtherServer(text []byte) bool {
	for _, assignment := range endpointAssignment.FindAllSubmatch(text, -1) {
		if !localServer.Match(assignment[1]) {
			return true
		}
	}
	return false
}
