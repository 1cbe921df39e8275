package ticketlock

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	mathrand "math/rand/v2"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "ticketlock/v1"
)

// The lease duration for a request that sets no TTL.
const defaultTTL = 30 * time.Second

// recipient receives the notifications about one ticket. Its methods must neither block nor call the session.
type recipient interface {
	onQueued(status WaitStatus)
	// onAnswer reports the result of the request: nil if the lock is now held, or else the error.
	onAnswer(err error)
	onContended(waiters uint64)
	onReleaseRequested(request ReleaseRequest)
	// onLimitNear reports that the margin before the ticket's limit has started. The lock is still held.
	onLimitNear()
	// onEnded reports that the lock was lost, that its unlock finished, or that the client is closing.
	onEnded(err error)
	// onUnlockOverdue reports that no server has answered the unlock within the timeout. The session keeps retrying.
	onUnlockOverdue()
	// enclosingKeys returns the keys that the caller currently holds, so that the server can report deadlocks.
	enclosingKeys() []string
}

type phase uint8

const (
	waiting phase = iota
	// The server has granted the lock, but the caller only gets it once the server has answered the acknowledgment.
	granted
	held
	unlocking
	// The client has reported the lock as lost and stopped renewing it. It still needs an unlock, because a restarted server would restart
	// the lease.
	givenUp
	// The client no longer uses or renews the lock, but it is still attached to the stream.
	detached
	ended
)

// ticket is the session's state for one lock request, from the caller's request until the session is done with the lock.
type ticket struct {
	recipient recipient
	key       string
	options   LockOptions
	requestID []byte
	// When options.WaitTimeout expires. Both are set to never for an unlimited wait. Here, a WaitTimeout of 0 means not to wait at all.
	waitEnd time.Duration
	// The request's sequence number within its session.
	number uint64
	// Set while the request is managed by a chain (see chain.go).
	inChain *chainedRequest

	// The ID of the lock call on the current stream. It is 0 if there is none, or after the call's last event.
	callID uint64
	phase  phase
	// The request has been sent, so a server may have a ticket for it.
	mayExist bool
	// A server has answered the request at least once.
	wasServed bool
	// A server has reported a queue position or a grant for this request ID.
	wasInQueue bool
	// The latest lock call was a resend, and the server reported it as queued.
	hasResumedWait bool
	// The lock was granted immediately, without queuing.
	wasFree bool
	// The request missed its turn, and was requeued with a new request ID.
	hasMissedTurn bool
	// The request is waiting for a delayed retry, so a new stream must not resend it early.
	delayed bool
	// The runTime since which no server has been available for the request, or never.
	unservedSince time.Duration
	// The runTime since which the current stream has left the request unanswered past its wait timeout, or never.
	overdueSince time.Duration
	// The holder that the request waits for according to the latest queue update that named one, or nil.
	blocker *pb.Holder

	token           uint64
	slot            uint32
	members         []string
	lowestValid     uint64
	previousOutcome *pb.Outcome
	// The lock is guaranteed to be held until deadline. On the server, the lease expires slightly later, by leaseEnd at the latest.
	deadline, leaseEnd time.Duration
	// The lease duration that the caller asked for, and the duration that a renewal actually grants.
	ttl, lease time.Duration
	// The duration of the last lease that the server confirmed.
	confirmedLength time.Duration
	limit           limit
	// Why the callback was stopped, which the unlock tells the server: MAX_HOLD, REVOKED or empty.
	stopReason string
	lastChance lastChance
	// The lock was first requested for a callback, so it can have a margin (see margins.go).
	isForWork bool
	// onStream is set if the lock was granted on the current stream. Only heartbeats in messages numbered above grantedAsOf renew it.
	onStream    bool
	grantedAsOf uint64
	// The caller has passed a TTL to Extend. Heartbeats only confirm the duration in the grant, so the lock now needs renew calls.
	hasNewTTL bool
	// An automatic renew call is queued or in flight.
	renewing bool
	// The unlock failed and will be retried, so heartbeats must not renew the lock in the meantime.
	unlockDelayed bool
	// A loss that the server reported while the unlock was pending, or nil. It determines a callback's result if the unlock response
	// reports no loss.
	lateLoss error
	// The lease is shorter than the TTL, because MaxHold is about to expire.
	atMaxHold bool
	// A running callback still needs the lock, so unlockAll skips it.
	outlastsClose bool
	// The longest stall of this process since the last renewal.
	stall stall
}

func newTicket(recipient recipient, key string, options LockOptions, waitEnd time.Duration) ticket {
	t := ticket{recipient: recipient, key: key, options: options, waitEnd: waitEnd, ttl: options.TTL}
	if t.ttl == 0 {
		t.ttl = defaultTTL
	}
	t.startAgain()
	return t
}

// startAgain resets the ticket to a new, unsent request with a new request ID.
func (t *ticket) startAgain() {
	t.requestID = newID()
	t.phase = waiting
	t.token = 0
	t.deadline = 0
	t.limit = limit{}
	t.mayExist = false
	t.wasInQueue = false
	t.wasFree = false
	t.atMaxHold = false
	// An acknowledgment that is still queued will be dropped, so no response would ever clear this flag.
	t.renewing = false
}

// noteServed records that a server has answered the request.
func (t *ticket) noteServed() {
	t.wasServed = true
	t.unservedSince = never
}

// noteFailedAttempt updates the ticket after its lock call failed. It clears mayExist if the error proves that no server has the ticket.
func (t *ticket) noteFailedAttempt(wasNew bool, err *Error) {
	t.forgetUnconfirmedGrant()

	wasNeverAccepted := wasNew && !err.isTransient()
	// A key only moves to another partition when it has no tickets.
	hasMoved := err.Reason == "WRONG_PARTITION" && t.phase == waiting
	if wasNeverAccepted || hasMoved {
		t.mayExist = false
	}
}

// forgetUnconfirmedGrant puts a granted request back into the waiting phase if the caller has not received the lock yet.
func (t *ticket) forgetUnconfirmedGrant() {
	if t.phase == granted {
		t.phase = waiting
		t.token = 0
	}
}

// isWanted reports whether a caller is waiting for the lock or holding it.
func (t *ticket) isWanted() bool { return t.phase <= held }

// isUnsent reports whether the request is still queued in this client, as opposed to waiting for a server.
func (t *ticket) isUnsent() bool {
	if t.inChain != nil {
		return !t.inChain.chain.wasSent()
	}
	return t.callID == 0
}

// dependsOnArrival reports whether the server can only tell how new the request is by its arrival time (Newest without Sequence). If such a
// request were requeued, it could replace one that is actually newer.
func (t *ticket) dependsOnArrival() bool { return t.options.Newest && t.options.Sequence == nil }

// hasMissedGrant reports whether a loss only means that the grant expired before the caller received it, so that the request can be
// requeued.
func (t *ticket) hasMissedGrant(reason pb.LostReason, now time.Duration) bool {
	if t.phase != waiting && t.phase != granted {
		return false
	}
	// Limit retries for an uncontended lock. If its TTL or MaxHold is shorter than a round trip, it would be granted and missed forever.
	switch reason {
	case pb.LostReason_LOST_REASON_EXPIRED, pb.LostReason_LOST_REASON_DISCONNECTED:
		return !t.wasFree || now < t.waitEnd
	case pb.LostReason_LOST_REASON_MAX_HOLD:
		return !t.wasFree
	}
	return reason == pb.LostReason_LOST_REASON_NOT_ACKED
}

// yieldsTurn reports whether the server may drop this semaphore request while the session is unresponsive. A request is dropped this way
// only once, so that a slow client does not starve.
func (t *ticket) yieldsTurn() bool {
	return t.options.Permits > 0 && !t.options.isJob() && !t.options.Newest && !t.hasMissedTurn
}

// request builds the LockRequest. Each attempt gets a new message, because gRPC may still be reading the previous one.
func (t *ticket) request(now time.Duration) *pb.LockRequest {
	o := &t.options
	request := &pb.LockRequest{
		Key:           t.key,
		RequestId:     t.requestID,
		OnDisconnect:  pb.OnDisconnect_ON_DISCONNECT_GRACE,
		ClientRenews:  true,
		ReportsDetach: true,
		QueuesAgain:   t.phase != held && t.yieldsTurn(),
		Mode:          o.mode(),
		Permits:       o.Permits,
		Capacity:      o.Capacity,
		Ttl:           optional(o.TTL),
		MinHold:       optional(o.MinHold),
		MaxHold:       optional(o.MaxHold),
		LockDelay:     optional(o.LockDelay),
		Newest:        o.Newest,
		Once:          o.Once,
		Sequence:      o.Sequence,
		RecordRun:     o.RecordRun,
		Metadata:      o.Metadata,
	}
	if queueUpdates := o.OnQueued != nil || o.OnWait != nil; queueUpdates || o.OnContended != nil {
		request.Events = &pb.EventOptions{QueueUpdates: queueUpdates, Contended: o.OnContended != nil}
	}
	if o.WaitTimeout == 0 {
		request.WaitTimeout = durationpb.New(0)
	} else if t.waitEnd != never {
		// Send at least 1 ms, because with a timeout of 0 the server would reject the request with a different reason.
		request.WaitTimeout = durationpb.New(max(time.Millisecond, t.waitEnd-now))
	}
	if t.phase != held && o.WaitTimeout != 0 {
		// Leave the field unset if there are no keys. Even an empty list promises that all requests nested in this lock will list its key,
		// but they may use an unrelated context.
		if keys := t.recipient.enclosingKeys(); len(keys) > 0 {
			request.Enclosing = &pb.EnclosingLocks{Keys: keys}
		}
	}
	if t.phase == held || (t.wasInQueue && t.dependsOnArrival()) {
		request.Attach = &pb.Attach{Mode: pb.AttachMode_ATTACH_MODE_ONLY}
	}
	if t.inChain != nil {
		request.IfGranted = t.inChain.chain.lastCallID
	}
	return request
}

// lossCauses and refusalCauses hold the text for each reason code. All clients use the same words.
var lossCauses = map[string]string{
	"EXPIRED":       "the lease expired",
	"DISCONNECTED":  "the server no longer has this lock, for example after a disconnect or data loss in its store",
	"REVOKED":       "revoked by an operator",
	"MAX_HOLD":      "its maximum hold time was reached",
	"NOT_ACKED":     "the grant was not acknowledged in time",
	"STORE_CHANGED": "the server now uses a different store",
	"UNLOCKED":      "another process released it",
}

var refusalCauses = map[string]string{
	"WOULD_WAIT":   "the lock is not free",
	"WAIT_TIMEOUT": "the wait timed out",
	"CANCELLED":    "the request was cancelled",
	"DEADLOCK":     "waiting would cause a deadlock",
	"REVOKED":      "an operator cancelled the request",
	"DISCONNECTED": "the request lost its queue position, for example after a disconnect",
	"REPLACED":     "superseded by another request",
	"ALREADY_DONE": "a job with this ID has already succeeded",
}

// wasLost returns the part of a loss message that follows the key.
func wasLost(reason string) string {
	if cause, isKnown := lossCauses[reason]; isKnown {
		return "was lost: " + cause
	}
	return "was lost"
}

// refusalCause returns the text to append to "was not acquired". It is empty for an unknown reason.
func refusalCause(reason string) string {
	if cause, isKnown := refusalCauses[reason]; isKnown {
		return ": " + cause
	}
	return ""
}

func (t *ticket) lost(reason, problem string) *Error {
	return &Error{Reason: reason, Message: "lock " + t.key + " " + problem, kind: ErrLockLost}
}

// expired returns the error for a lock whose lease has expired. If MaxHold was reached, it reports that instead of problem.
func (t *ticket) expired(problem string) *Error {
	if t.atMaxHold {
		return t.lost("MAX_HOLD", wasLost("MAX_HOLD"))
	}
	return t.lost("EXPIRED", problem+t.stall.explanation())
}

func (t *ticket) forgotten() error {
	loss := t.lost("DISCONNECTED", wasLost("DISCONNECTED"))
	loss.isForgotten = true
	return loss
}

// noteLateLoss records a loss reported by the lock call's last event while the unlock is pending. An Unlocked event is ignored, because our
// own unlock also causes one.
func (t *ticket) noteLateLoss(event *pb.SessionEvent) {
	switch body := event.Event.(type) {
	case *pb.SessionEvent_Lost:
		t.lateLoss = t.loss(body.Lost)
	case *pb.SessionEvent_Refused:
		t.lateLoss = t.forgotten()
	}
}

func (t *ticket) unlockedByOther() error {
	return t.lost("UNLOCKED", wasLost("UNLOCKED"))
}

func (t *ticket) loss(lost *pb.Lost) error {
	reason := withoutPrefix(lost.Reason)
	problem := wasLost(reason)
	if lost.By != "" {
		problem = "was lost: revoked by " + lost.By + ": " + lost.Message
	} else if lost.Reason == pb.LostReason_LOST_REASON_EXPIRED || lost.Reason == pb.LostReason_LOST_REASON_DISCONNECTED {
		problem += t.stall.explanation()
	}
	return t.lost(reason, problem)
}

func (t *ticket) notAcquired(reason, cause string) *Error {
	return &Error{Reason: reason, Message: "lock " + t.key + " was not acquired" + cause, kind: ErrNotAcquired}
}

// overdueError returns the error for a request that is still open long after its wait timeout. The server does not count downtime toward a
// wait timeout, so after an outage, even a healthy server reports the timeout late.
func (t *ticket) overdueError() error {
	if t.phase == waiting && t.callID != 0 && t.hasResumedWait {
		return t.waitTimeout()
	}
	return orTimeoutError(nil)
}

// waitTimeout returns the error for a timeout whose current holder is unknown. It names the last one that the request waited for.
func (t *ticket) waitTimeout() *Error {
	err := t.notAcquired("WAIT_TIMEOUT", refusalCause("WAIT_TIMEOUT"))
	if t.blocker != nil {
		err.Message += "; while the request was queued, the lock was " + describeHolder(t.blocker)
		err.holder = t.blocker
	}
	return err
}

func (t *ticket) refusal(refused *pb.Refused) error {
	if refused.GetReason() == pb.RefusedReason_REFUSED_REASON_ALREADY_DONE {
		message := "lock " + t.key + " was not acquired" + refusalCause("ALREADY_DONE")
		return &Error{Reason: "ALREADY_DONE", Message: message, kind: ErrAlreadyDone}
	}
	if refused.GetReason() == pb.RefusedReason_REFUSED_REASON_NOT_HELD {
		return t.notAcquired("DISCONNECTED", refusalCause("DISCONNECTED"))
	}
	reason := withoutPrefix(refused.GetReason())
	cause := refusalCause(reason)
	if holder := refused.GetObstacle().GetHolder(); holder != nil {
		err := t.notAcquired(reason, cause+": "+describeHolder(holder))
		err.holder = holder
		return err
	} else if operator := refused.GetObstacle().GetOperator(); operator != nil {
		cause += ": " + operator.By + ": " + operator.Message
	} else if reason == "WAIT_TIMEOUT" {
		return t.waitTimeout()
	}
	return t.notAcquired(reason, cause)
}

type callKind uint8

const (
	lockCall callKind = iota
	unlockCall
	// An automatic renewal, or the acknowledgment of a grant.
	renewCall
	// A renewal that a caller requested with Lock.Extend.
	extendCall
	// A no-op that keeps proxies from closing an idle stream.
	keepaliveCall
	// A separate unary RPC. Unlike calls on the session stream, it can act on any owner's locks.
	unaryCall
)

// call is an operation that is queued, in flight or waiting for a retry.
type call struct {
	kind callKind
	// Nil for a unary call.
	ticket *ticket
	// The fencing token of the lock to unlock or renew. It is 0 when cancelling a request.
	token uint64
	// The new TTL for an extendCall, or 0 to keep the current one.
	ttl time.Duration
	// The outcome that an unlock reports. If the server rejects it, the unlock is retried without it, and the caller then gets that error
	// (refusal).
	outcome *pb.Outcome
	refusal error
	// Performs the RPC for a unary call. The connection runs it.
	invoke func(context.Context, pb.LockServiceClient) (any, error)
	// Receives the result of an extendCall or unaryCall, and is nil once the caller has stopped waiting. It must neither block nor call the
	// session.
	done func(response any, err error)

	// started is when an unlock or cancellation was requested, and is not set for other calls. sent is when the latest attempt was sent. A
	// lease is measured from sent.
	started, sent time.Duration
	// The latest attempt is the first that a server can have received.
	firstAttempt bool
	wasSent      bool
	// The runTime from which the call's timeout is measured, or never.
	unservedSince time.Duration
	// Why the latest attempt failed.
	failure *Error
}

// finish delivers the result to the caller, at most once.
func (c *call) finish(response any, err error) {
	if done := c.done; done != nil {
		c.done = nil
		done(response, err)
	}
}

// isObsolete reports whether the ticket has moved on, so that a response to the call would change nothing.
func (c *call) isObsolete() bool {
	switch t := c.ticket; c.kind {
	case lockCall:
		return t.phase != waiting && t.phase != held
	case unlockCall:
		return t.phase != unlocking && t.phase != givenUp
	case renewCall, extendCall:
		return t.phase != granted && t.phase != held || c.token != t.token
	}
	return false
}

// isNeeded reports whether the call should still be sent or resent.
func (c *call) isNeeded() bool {
	abandoned := c.done == nil && (c.kind == extendCall || c.kind == unaryCall)
	return !abandoned && !c.isObsolete()
}

func (c *call) message(id uint64, now time.Duration) *pb.SessionCall {
	t := c.ticket
	message := &pb.SessionCall{Id: id}
	switch c.kind {
	case lockCall:
		message.Call = &pb.SessionCall_Lock{Lock: t.request(now)}
	case unlockCall:
		unlock := &pb.UnlockRequest{Key: t.key, FencingToken: c.token, RequestId: t.requestID, Outcome: c.outcome}
		unlock.Abandoned = t.phase == givenUp
		unlock.MaxHoldReached = t.stopReason == "MAX_HOLD"
		if t.stopReason == "REVOKED" {
			unlock.StoppedByRevoke = new(true)
		}
		message.Call = &pb.SessionCall_Unlock{Unlock: unlock}
	case keepaliveCall:
		// Cancel a request that does not exist. Unlike a get call, this needs no additional permission.
		message.Call = &pb.SessionCall_Unlock{Unlock: &pb.UnlockRequest{Key: t.key, RequestId: []byte("a probe, no lock")}}
	default:
		message.Call = &pb.SessionCall_Renew{Renew: &pb.RenewItem{Key: t.key, FencingToken: c.token, Ttl: optional(c.ttl)}}
	}
	return message
}

// unlockResult converts an unlock response into the caller's result. It returns a loss if the lock had already ended before the unlock.
func (c *call) unlockResult(response *pb.UnlockResponse) error {
	switch t := c.ticket; {
	case c.refusal != nil:
		return c.refusal
	case response.Result == pb.UnlockResult_UNLOCK_RESULT_RELEASED || c.token == 0:
		return nil
	case response.EndedBy != pb.LostReason_LOST_REASON_UNSPECIFIED:
		return t.loss(&pb.Lost{Reason: response.EndedBy})
	case response.ReleasedBy == pb.ReleasedBy_RELEASED_BY_OTHER:
		return t.unlockedByOther()
	case response.Result != pb.UnlockResult_UNLOCK_RESULT_ALREADY_RELEASED || c.started >= t.deadline:
		problem := wasLost("EXPIRED")
		if response.Result != pb.UnlockResult_UNLOCK_RESULT_ALREADY_RELEASED {
			// The server does not know the lock, so the message must not claim that the lease expired.
			problem = wasLost("DISCONNECTED")
		}
		loss := t.expired(problem)
		loss.isForgotten = true
		return loss
	case c.firstAttempt:
		return t.forgotten()
	case t.options.isJobSuccess(c.outcome):
		// An earlier attempt probably released the lock, but the response does not prove it.
		return unavailable("lock " + t.key + " is no longer held, but no server acknowledged the job's success; the job may run again")
	}
	// Assume that an earlier attempt released the lock and that its response was lost.
	return nil
}

func optional(duration time.Duration) *durationpb.Duration {
	if duration == 0 {
		return nil
	}
	return durationpb.New(duration)
}

// randomPart returns a random jitter between 0 and half of duration.
func randomPart(duration time.Duration) time.Duration {
	return time.Duration(mathrand.Float64() * float64(duration/2))
}

// newID returns a secret ID for a request. Copies of a memory snapshot can get the same random bytes, unless the kernel knows of the copy.
// With the same ID, they would share one lock and one fencing token, so the time is mixed in.
func newID() []byte {
	id := make([]byte, 16)
	rand.Read(id)
	binary.BigEndian.PutUint64(id, binary.BigEndian.Uint64(id)^uint64(time.Now().UnixNano()))
	return id
}
