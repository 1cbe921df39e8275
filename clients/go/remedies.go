package ticketlock

// This file adds troubleshooting hints to the errors caused by common TLS and access token mistakes.

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"time"
)

const (
	useHTTPS = "if the server uses TLS, use an https:// endpoint"
	// With TLS 1.3, a server rejects a client certificate after the client has completed its handshake.
	seeServerLog = `if the server uses mutual TLS, search its log for "client certificate rejected"`
	// This message suffix is the only sign that a call had no access token.
	anonymousSuffix  = "clients without a token are anonymous"
	joinOrInvitation = "run `ticketlock join` and load the resulting client.env; " +
		"if you use TICKETLOCK_INVITATION, check that it is current and lists this endpoint"
)

func withHandshakeHint(err error) error {
	refusal, ok := errors.AsType[x509.CertificateInvalidError](err)
	isOutsideValidity := ok && refusal.Reason == x509.Expired

	var remedy string
	switch {
	case errors.As(err, &tls.RecordHeaderError{}):
		remedy = "if the server does not use TLS, use an http:// endpoint"
	case errors.As(err, &x509.UnknownAuthorityError{}), errors.As(err, &x509.SystemRootsError{}):
		remedy = "set CA (TICKETLOCK_CA) to the server's CA certificate, add that certificate to your TLS configuration, or " +
			joinOrInvitation
	case isOutsideValidity && refusal.Cert != nil && time.Now().Before(refusal.Cert.NotBefore):
		remedy = "check the clocks of this host and the server"
	case isOutsideValidity:
		remedy = "run `ticketlock init --renew` on the server, or check this host's clock"
	default:
		return err
	}
	return fmt.Errorf("%w; %s", err, remedy)
}

// withTokenHint appends a hint to the server's error message if the access token was rejected or missing.
func withTokenHint(reason, message string) string {
	// The server's message about a JWT already says what to check.
	if reason == "UNAUTHENTICATED" && !strings.HasPrefix(message, "the JWT") {
		return message + "; check the access token, or get a new one with `ticketlock invite` and `ticketlock join`"
	}
	if reason == "PERMISSION_DENIED" && strings.HasSuffix(message, anonymousSuffix) {
		return message + "; set TICKETLOCK_TOKEN_FILE to an access token file, or " + joinOrInvitation
	}
	return message
}
