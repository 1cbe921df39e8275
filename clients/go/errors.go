package ticketlock

import (
	"errors"
	"fmt"
	"net/url"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "ticketlock/v1"
)

// Sentinel errors, for use with [errors.Is]. For an error from WithLock, WithLocks or Lead, check ErrWorkInterrupted first, because it
// wraps its causes. If it does not match, ErrUnavailable, ErrNotAcquired, ErrLockLost, ErrClosed and ctx.Err() all mean that the callback
// never started.
var (
	// ErrUnavailable means that no server responded in time. The limit is about 5 s for a new lock request, and ClientOptions.Timeout
	// (default 30 s) for a request that is already queued.
	ErrUnavailable = errors.New("no server accepted the request in time")
	// ErrNotAcquired means that the lock was not granted, for example because LockOptions.WaitTimeout expired. A context deadline returns
	// ctx.Err() instead, which does not name the holder or distinguish contention from an outage.
	ErrNotAcquired = errors.New("the lock was not acquired")
	// ErrLockLost means that a granted lock was lost, for example because its lease expired. This can happen before a callback starts.
	ErrLockLost = errors.New("the lock was lost")
	// ErrClosed means that the client was closed with Client.Close.
	ErrClosed = errors.New("the client is closed")
	// ErrAlreadyDone means that a job with the same key and LockOptions.Once ID has already succeeded. It also matches ErrNotAcquired.
	ErrAlreadyDone = fmt.Errorf("%w: a job with this ID has already succeeded", ErrNotAcquired)
	// ErrWorkInterrupted means that the callback of WithLock, WithLocks or Lead started, but may not have completed under its lock. Some or
	// all of its side effects may have happened. It is returned in these cases:
	//
	//   - The lock was lost while the callback ran, or the callback was cancelled ahead of MaxHold or a revoke deadline.
	//   - The callback failed after it was cancelled. With Once or Sequence, returning nil after a cancellation also counts.
	//   - The callback returned a Ticketlock or context error.
	//
	// errors.Is also matches the causes, such as ErrLockLost or the callback's error. The exceptions are ErrNotAcquired, ErrAlreadyDone,
	// ErrUnavailable and ErrWorkUnconfirmed, so that you cannot mistake a nested call's error for the outer call's result.
	ErrWorkInterrupted = errors.New("callback was interrupted")
	// ErrWorkUnconfirmed means that the callback of a job (a lock with Once, Sequence or RecordRun) returned nil, but the server may not
	// have recorded the success, so the job may run again.
	ErrWorkUnconfirmed = errors.New("callback finished, but no server acknowledged its success; the job may run again")
)

// The Reason of a transient error for which no server gave a reason, such as a network or proxy failure.
const noReason = "UNAVAILABLE"

// Error describes why a request failed. Retrieve it with [errors.As].
type Error struct {
	// Reason is a machine-readable code, such as WAIT_TIMEOUT. docs/reference/errors.md in the Ticketlock repository lists them.
	Reason  string
	Message string
	// RetryAfter is how long to wait before retrying, or 0 if the server specified no delay.
	RetryAfter time.Duration
	kind       error
	// The status was RESOURCE_EXHAUSTED: the server is overloaded or has reached a limit.
	isExhausted bool
	// The server did not say how the lock ended, so the client picked the reason.
	isForgotten bool
	// Encoded as a URL query string, because a map field would make Error values incomparable.
	metadata string
	holder   *pb.Holder
}

func (e *Error) Error() string { return e.Reason + ": " + e.Message }

// Unwrap returns the matching sentinel error, such as [ErrNotAcquired], or nil.
func (e *Error) Unwrap() error { return e.kind }

// Metadata returns machine-readable details, which depend on the Reason. For example, "field" names the argument that was invalid.
func (e *Error) Metadata() map[string]string {
	metadata := map[string]string{}
	values, _ := url.ParseQuery(e.metadata)
	for name := range values {
		metadata[name] = values.Get(name)
	}
	return metadata
}

// Holder returns the holder that blocked the request, typically for the reasons WAIT_TIMEOUT and WOULD_WAIT, or nil if none is known. If
// the message says "while the request was queued", the lock may have had another holder since. The owner and metadata are empty if this
// client lacks permission to inspect the key. Do not modify the result.
func (e *Error) Holder() *pb.Holder { return e.holder }

// isTransient reports whether resending the same request can succeed, later or on another server.
func (e *Error) isTransient() bool { return e.kind == ErrUnavailable }

// isRetryable reports whether a new request can succeed after this error ended the previous one. Lead uses it to decide whether to requeue.
func (e *Error) isRetryable() bool {
	switch e.Reason {
	case "ALREADY_DONE", "REPLACED", "MESSAGE_TOO_LARGE":
		return false
	}
	return e.isTransient() || e.isExhausted || errors.Is(e, ErrNotAcquired) || errors.Is(e, ErrLockLost)
}

// copy returns a copy of e. Each caller gets its own, because callers can modify the exported fields.
func (e *Error) copy() *Error {
	other := *e
	return &other
}

func unavailable(problem string) *Error {
	return &Error{Reason: noReason, Message: problem, kind: ErrUnavailable}
}

// invalid returns the error that the server would return for an invalid field, but its message names the Go option.
func invalid(field, option, problem string) *Error {
	return newError(codes.InvalidArgument, "INVALID_"+strings.ToUpper(field), option+": "+problem, map[string]string{"field": field})
}

func invalidTTL(ttl time.Duration) *Error {
	return invalid("ttl", "ttl", fmt.Sprintf("%s is out of range; by default, the server allows 100 ms to 24 h", ttl))
}

func serverTooOld(endpoint string) *Error {
	message := "the server at " + hostAndPort(endpoint) + " is too old for this client; upgrade the server to 0.12.0 or later"
	return newError(codes.FailedPrecondition, "SERVER_TOO_OLD", message, nil)
}

func newError(code codes.Code, reason, message string, metadata map[string]string) *Error {
	values := url.Values{}
	for name, value := range metadata {
		values.Set(name, value)
	}
	message = withTokenHint(reason, message)
	err := &Error{Reason: reason, Message: message, metadata: values.Encode(), isExhausted: code == codes.ResourceExhausted}
	if code == codes.Unavailable || code == codes.DeadlineExceeded || code == codes.Internal {
		err.kind = ErrUnavailable
	}
	return err
}

func fromEvent(event *pb.SessionError) *Error {
	err := newError(codes.Code(event.Code), event.Reason, event.Message, event.Metadata)
	err.RetryAfter = event.RetryAfter.AsDuration()
	return err
}

// fromGRPC converts a gRPC error. An error without a Ticketlock reason comes from a proxy or the network, so it is transient regardless of
// its status code.
func fromGRPC(cause error) *Error {
	state := status.Convert(cause)
	err := unavailable(state.Message())
	retryAfter := time.Duration(0)
	for _, detail := range state.Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Domain == "ticketlock" && info.Reason != "" {
			err = newError(state.Code(), info.Reason, state.Message(), info.Metadata)
		} else if retry, ok := detail.(*errdetails.RetryInfo); ok {
			retryAfter = retry.RetryDelay.AsDuration()
		}
	}
	err.RetryAfter = retryAfter
	return err
}

// withoutPrefix returns the name of a Protobuf reason without its prefix, such as EXPIRED for LOST_REASON_EXPIRED.
func withoutPrefix(reason fmt.Stringer) string {
	parts := strings.SplitN(reason.String(), "_REASON_", 2)
	return parts[len(parts)-1]
}
