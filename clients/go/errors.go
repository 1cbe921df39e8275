package ticketlock

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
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
	// RetryAfter is the pause before a retry that the server requests, or 0.
	RetryAfter time.Duration
	kind       error
	// The encoded google.rpc.ErrorInfo. With a map, errors could not be compared.
	info string
}

func (e *Error) Error() string { return e.Reason + ": " + e.Message }

// Unwrap returns the kind of the error, or nil.
func (e *Error) Unwrap() error { return e.kind }

// Metadata returns additional values, such as "partition" and "endpoints" for WRONG_PARTITION.
func (e *Error) Metadata() map[string]string {
	metadata := map[string]string{}
	for _, entry := range textFields(e.info, 3) {
		metadata[textField(entry, 1)] = textField(entry, 2)
	}
	return metadata
}

// fromGRPC converts the error of a call.
func fromGRPC(err error) error {
	result := &Error{Reason: serverReason(err), Message: status.Convert(err).Message(), RetryAfter: retryDelay(err)}
	result.info = errorDetail(err, "google.rpc.ErrorInfo")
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

// isRefusedForNow returns true if the server has changed nothing, and asks to repeat the request after a delay.
func isRefusedForNow(err error) bool {
	return status.Code(err) == codes.ResourceExhausted && !isTransient(err) && retryDelay(err) > 0
}

// serverReason returns the reason (field 1) in the google.rpc.ErrorInfo of an error, if its domain (field 2) is that of Ticketlock.
func serverReason(err error) string {
	if info := errorDetail(err, "google.rpc.ErrorInfo"); textField(info, 2) == "ticketlock" {
		return textField(info, 1)
	}
	return ""
}

// retryDelay returns the delay in the google.rpc.RetryInfo of an error, or 0.
func retryDelay(err error) time.Duration {
	var delay durationpb.Duration
	if proto.Unmarshal([]byte(textField(errorDetail(err, "google.rpc.RetryInfo"), 1)), &delay) != nil {
		return 0
	}
	return delay.AsDuration()
}

// errorDetail returns the encoded detail of this type. The generated types are in different modules for different versions of gRPC,
// so this file reads their fields itself.
func errorDetail(err error, name string) string {
	for _, detail := range status.Convert(err).Proto().GetDetails() {
		if strings.HasSuffix(detail.TypeUrl, name) {
			return string(detail.Value)
		}
	}
	return ""
}

func textField(message string, wanted protowire.Number) string {
	return strings.Join(textFields(message, wanted), "")
}

func textFields(message string, wanted protowire.Number) (texts []string) {
	for rest := []byte(message); ; {
		number, _, length := protowire.ConsumeField(rest)
		if length < 0 {
			return texts
		}
		if number == wanted {
			text, _ := protowire.ConsumeString(rest[protowire.SizeTag(number):])
			texts = append(texts, text)
		}
		rest = rest[length:]
	}
}

// withoutPrefix returns the name of a reason, such as EXPIRED for LOST_REASON_EXPIRED.
func withoutPrefix(reason fmt.Stringer) string {
	parts := strings.SplitN(reason.String(), "_REASON_", 2)
	return parts[len(parts)-1]
}
