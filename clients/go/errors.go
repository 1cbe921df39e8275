package ticketlock

import (
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
)

// The kinds of errors, for errors.Is.
var (
	ErrUnavailable = errors.New("no server has accepted the request in time")
	ErrNotAcquired = errors.New("the request has ended without a lock")
	ErrLockLost    = errors.New("the lock has ended before it was released")
	ErrClosed      = errors.New("the client is closed")
)

// Error is a failed request.
type Error struct {
	// Reason is a name for programs, such as WAIT_TIMEOUT. docs/errors.md of the server lists them.
	Reason  string
	Message string
	kind    error
}

func (e *Error) Error() string { return e.Reason + ": " + e.Message }

// Unwrap returns the kind of the error, or nil.
func (e *Error) Unwrap() error { return e.kind }

// fromGRPC converts the error of a call.
func fromGRPC(err error) error {
	result := &Error{Reason: serverReason(err), Message: status.Convert(err).Message()}
	if result.Reason == "" {
		result.Reason = "UNAVAILABLE"
	}
	if isTransient(err) {
		result.kind = ErrUnavailable
	}
	return result
}

// isTransient returns true if the same request can succeed later, or at another server.
func isTransient(err error) bool {
	code := status.Code(err)
	// An error without a reason comes from a proxy or the network, whatever its code.
	return serverReason(err) == "" || code == codes.Unavailable || code == codes.DeadlineExceeded || code == codes.Internal
}

// serverReason returns the reason in the google.rpc.ErrorInfo of an error, if it comes from a Ticketlock server. The generated type
// is in different modules for different versions of gRPC, so this reads the fields 1 (reason) and 2 (domain) itself.
func serverReason(err error) string {
	for _, detail := range status.Convert(err).Proto().GetDetails() {
		if strings.HasSuffix(detail.TypeUrl, "google.rpc.ErrorInfo") && textField(detail.Value, 2) == "ticketlock" {
			return textField(detail.Value, 1)
		}
	}
	return ""
}

func textField(message []byte, wanted protowire.Number) string {
	for {
		number, _, length := protowire.ConsumeField(message)
		if length < 0 {
			return ""
		}
		if number == wanted {
			text, _ := protowire.ConsumeString(message[protowire.SizeTag(number):])
			return text
		}
		message = message[length:]
	}
}

// withoutPrefix returns the name of a reason, such as EXPIRED for LOST_REASON_EXPIRED.
func withoutPrefix(reason fmt.Stringer) string {
	parts := strings.SplitN(reason.String(), "_REASON_", 2)
	return parts[len(parts)-1]
}
