package ticketlock

// This file provides the default endpoint, for a client that has none configured. Locks on a local server do not exclude those on a team's
// shared server, so the client warns if this machine was set up for another server.

import (
	"bytes"
	"log"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
)

const (
	localEndpoint     = "http://127.0.0.1:8476"
	variablesBytesMax = 64 << 10
)

var (
	localServer        = regexp.MustCompile(`^(http://)?(127\.0\.0\.1|localhost):8476/?$`)
	endpointAssignment = regexp.MustCompile(`(?m)(?:^|\r)[^#\w\n]*(?:export +)?TICKETLOCK_ENDPOINT=["']?([^\s"']+)`)
	warnedOfFallback   atomic.Bool
)

// fallbackEndpoint returns the default endpoint. It logs a warning, at most once per process, if another server seems to be intended.
func fallbackEndpoint() string {
	if unused := describeUnusedServer(); unused != "" && !warnedOfFallback.Swap(true) {
		log.Printf("ticketlock: TICKETLOCK_ENDPOINT is not set, so the client uses %s, although %s", localEndpoint, unused)
	}
	return localEndpoint
}

func describeUnusedServer() string {
	if strings.TrimSpace(os.Getenv("TICKETLOCK_INVITATION")) != "" {
		return "TICKETLOCK_INVITATION points to another server; pass the invitation to `ticketlock join` and load the resulting client.env"
	}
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
