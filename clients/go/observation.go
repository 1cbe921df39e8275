package ticketlock

import (
	"strconv"
	"time"

	pb "ticketlock/v1"
)

// Observation is one event in the life of a lock request, as passed to Hooks.Observer.
//
// A request reports [Waiting], and then either [Granted] or [Refused]. A granted lock reports [Released] or [Lost] when you unlock it or
// your callback exits. A lock that you detach or never unlock has no last event.
//
// WithLocks reports Waiting for every key, and then either Granted or Refused for every key. Lead reports each of its requests. A re-entry
// reports nothing: the last of the unlocks reports the end of the lock.
type Observation struct {
	Kind ObservationKind
	Key  string
	// FencingToken is 0 for Waiting and Refused.
	FencingToken uint64
	// Waited is the time from the start of the call until Granted or Refused. Released and Lost repeat it.
	Waited time.Duration
	// Held is the time from Granted until the unlock started or the client detected the loss. It is only set for Released and Lost.
	Held time.Duration
	// Result is a short constant that is suitable as a metric label. It is empty for Waiting and Granted.
	//
	//   - Refused: the error's reason, such as WAIT_TIMEOUT, WOULD_WAIT or UNAVAILABLE. A context deadline that expires in the queue is
	//     WAIT_TIMEOUT, and any other context error is CANCELLED.
	//   - Released: SUCCESS, FAILURE, or UNSPECIFIED for an unlock without an outcome.
	//   - Lost: the reason of the loss, such as EXPIRED or REVOKED. It is CLOSED if Client.Close took the lock away.
	Result string
	// Blocker is the holder that the request waited for, as the server last described it. It is only set for Granted and Refused, and is
	// nil if there was none. If WithLocks is refused, only the key that blocked it has a Blocker. The owner and metadata are empty if this
	// client lacks permission to inspect the key. Do not modify it.
	Blocker *pb.Holder
	// Metadata starts empty. For Waiting, the entries that the observer adds are sent with the request, so the map can carry a trace
	// context. For the other kinds, it is ignored.
	//
	// Entries in LockOptions.Metadata take precedence. The client drops all of the observer's entries if the total would exceed 1 KiB or
	// the server's limit, or if one of them is not valid UTF-8.
	Metadata map[string]string
	// Forces keyed struct literals, so that fields can be added later.
	_ struct{}
}

// ObservationKind tells which event an [Observation] describes.
type ObservationKind int

const (
	// Waiting means that the client is about to send the request. It is also reported for an uncontended key.
	Waiting ObservationKind = iota + 1
	// Granted means that the caller has acquired the lock.
	Granted
	// Refused means that the call ended without the lock, for whatever reason.
	Refused
	// Released means that the caller has unlocked the lock.
	Released
	// Lost means that the lock was lost before the caller unlocked it.
	Lost
)

// String returns "waiting", "granted", "refused", "released" or "lost".
func (k ObservationKind) String() string {
	switch k {
	case Waiting:
		return "waiting"
	case Granted:
		return "granted"
	case Refused:
		return "refused"
	case Released:
		return "released"
	case Lost:
		return "lost"
	}
	return "ObservationKind(" + strconv.Itoa(int(k)) + ")"
}
