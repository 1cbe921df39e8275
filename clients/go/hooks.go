package ticketlock

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"regexp"
	"strings"
)

// Hooks lets your application supply custom credentials and headers, and observe its locks. All fields are optional, and NewClient
// copies them.
//
//	options.Hooks = &ticketlock.Hooks{
//		Token:   func(ctx context.Context) (string, error) { return secrets.Get(ctx, "ticketlock") },
//		TLS:     &tls.Config{RootCAs: companyAuthorities},
//		Headers: map[string]string{"x-team": "billing"},
//	}
type Hooks struct {
	// Token returns the current access token. It overrides TICKETLOCK_TOKEN and TICKETLOCK_TOKEN_FILE, and cannot be combined with
	// ClientOptions.Token or TokenFile.
	//
	// The client calls it for each connection, for Get, Renew and UnlockToken, and about once per second while the client is in use. Calls
	// never overlap. Cache the token until it is about to expire, because a new token forces a reconnect. ctx is done after
	// ClientOptions.Timeout, or when the client is closed.
	//
	// If the function fails or is slow, the client keeps its locks and uses the previous token. Without a valid token, requests fail with
	// ErrUnavailable until the function returns one. Log errors in the function: the client reports only their type, because a message can
	// contain secrets.
	Token func(ctx context.Context) (string, error) `json:"-"`
	// TLS is a custom configuration for https endpoints. It overrides TICKETLOCK_CA, TICKETLOCK_CERT and TICKETLOCK_CERT_KEY, and cannot be
	// combined with ClientOptions.CA, Cert or CertKey. The client sets NextProtos for you.
	//
	// Leave ServerName empty to verify each server against its own hostname. If you set it, every server's certificate must match that
	// name, including servers that the client is redirected to.
	TLS *tls.Config `json:"-"`
	// Headers are added to every call, for example for a gateway. A "user-agent" value is appended to the client's own. NewClient rejects
	// headers reserved by HTTP/2 or gRPC. It also rejects "authorization" if an access token is configured.
	//
	// Headers can contain secrets, and are sent unencrypted if you configure an http endpoint. If a standby server redirects from https to
	// http, a client with headers follows the redirect only to a loopback address.
	Headers map[string]string `json:"-"`
	// Observer is told when a wait starts, and when a lock is granted, refused, released or lost. Use it for traces and metrics. See
	// [Observation] for the events.
	//
	// It runs in the goroutine that acquires or unlocks the lock, so it must be safe for concurrent use. A slow observer delays that call
	// but no renewal. The client recovers its panics, and logs the first one.
	//
	// ctx is the context of the call that requested the lock. It may already be cancelled, for example when the lock is released.
	Observer func(ctx context.Context, observation Observation) `json:"-"`
	// Forces keyed struct literals, so that fields can be added later.
	_ struct{}
}

// Format implements [fmt.Formatter]. It prints which hooks are set but not their values, so logging them does not reveal credentials.
func (h Hooks) Format(state fmt.State, _ rune) {
	fmt.Fprintf(state, "{Token:%t TLS:%t Headers:%d Observer:%t}", h.Token != nil, h.TLS != nil, len(h.Headers), h.Observer != nil)
}

var (
	// gRPC allows fewer characters in header names than HTTP does.
	headerName = regexp.MustCompile(`^[0-9a-z_.-]+$`)
	// Names that end in -bin are reserved too, because gRPC would base64-encode their values.
	reservedHeader = regexp.MustCompile(`^(grpc-.*|.*-bin|content-type|content-length|te|host|` +
		`connection|http2-settings|keep-alive|proxy-connection|transfer-encoding|upgrade)$`)
)

// checkConflicts rejects options that a hook would override.
func (h Hooks) checkConflicts(options ClientOptions) error {
	if h.Token != nil && (options.Token != "" || options.TokenFile != "") {
		return errors.New("Hooks.Token cannot be combined with Token or TokenFile; remove one of them")
	}
	if h.TLS != nil && (options.CA != "" || options.Cert != "" || options.CertKey != "") {
		return errors.New("Hooks.TLS cannot be combined with CA, Cert or CertKey; remove one of them")
	}
	return nil
}

// hasAuthorization reports whether the application authenticates with a header of its own.
func (h Hooks) hasAuthorization() bool {
	for name := range h.Headers {
		if strings.EqualFold(name, "authorization") {
			return true
		}
	}
	return false
}

// ownTLSSource returns a function that provides a copy of the application's TLS configuration (Hooks.TLS).
func ownTLSSource(given *tls.Config) func() (*tls.Config, error) {
	config := given.Clone()
	// Offer only HTTP/2. If the configuration comes from an HTTP client, its ALPN list could let the server choose HTTP/1.1.
	config.NextProtos = []string{"h2"}
	return func() (*tls.Config, error) { return config, nil }
}

// headers holds the headers that every call carries besides the access token.
type headers struct {
	userAgent string
	// Alternating names and values.
	pairs []string
}

func newHeaders(given map[string]string, hasToken bool) (headers, error) {
	result := headers{userAgent: userAgent}
	seen := map[string]bool{}
	for name, value := range given {
		name = strings.ToLower(name)
		if problem := headerProblem(name, value, hasToken); problem != "" {
			return headers{}, fmt.Errorf("Hooks.Headers: header %q %s", withoutValue(name), problem)
		} else if seen[name] {
			return headers{}, fmt.Errorf("Hooks.Headers: header %q is specified more than once; header names are case-insensitive", name)
		}
		seen[name] = true
		// HTTP/2 forbids leading and trailing whitespace in a value.
		value = strings.TrimSpace(value)
		if name == "user-agent" {
			result.userAgent += " " + value
		} else {
			result.pairs = append(result.pairs, name, value)
		}
	}
	return result, nil
}

// withoutValue truncates a header name after its colon for use in an error, because the name may be a whole "name: value" line with a
// secret. The leading colon of a pseudo-header does not count.
func withoutValue(name string) string {
	for i, char := range name {
		if char == ':' && i > 0 {
			return name[:i+1]
		}
	}
	return name
}

// headerProblem returns why a header cannot be sent, or "" if it is valid.
func headerProblem(name, value string, hasToken bool) string {
	switch {
	case !headerName.MatchString(name):
		return "has an invalid name; use letters, digits, '-', '_' and '.'"
	case reservedHeader.MatchString(name):
		return "is reserved for gRPC or HTTP/2; remove it"
	case name == "authorization" && hasToken:
		return "cannot be combined with an access token; remove the header or the token"
	case !printable.MatchString(value):
		return "has an invalid value; use one line of printable ASCII"
	}
	return ""
}
