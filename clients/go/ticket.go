package ticketlock

import (
	"context"
	"crypto/rand"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "ticketlock/v1"
)

// The lease of a request without a TTL.
const defaultTTL = 30 * time.Second

// observer receives the notifications about one ticket. Its methods must neither block nor call the session.
type observer interface {
	onQueued(status WaitStatus)
	// onAnswer reports that the lock is held, or that the request has failed.
	onAnswer(err error)
	onContended(waiters uint64)
	onReleaseRequested(request ReleaseRequest)
	// onEnded reports the loss of a lock, the result of its unlock, or that the client closes.
	onEnded(err error)
	// onUnlockOverdue reports that no server has confirmed the unlock within the timeout. The session continues to try.
	onUnlockOverdue()
	// enclosingKeys returns the keys that the caller holds at this moment, so that the server can name a deadlock.
	enclosingKeys() []string
}

type phase uint8

const (
	waiting phase = iota
	// The caller gets the lock when the server has answered the acknowledgement.
	granted
	held
	unlocking
	// The client has reported the loss. A server that restarts would start the lease again, so the lock still needs an unlock.
	givenUp
	// The client has no use for the lock, but it still belongs to the stream.
	detached
	ended
)

// ticket is a request for a lock, from the call until the session has no more work with it.
type ticket struct {
	observer  observer
	key       string
	options   LockOptions
	requestID []byte
	// The end of options.WaitTimeout. Both are never if the wait has no limit, and a timeout of 0 means not to wait.
	waitEnd time.Duration
	// The order of the requests of a session.
	number uint64
	// It is set as long as a chain decides for the request: see chain.go.
	inChain *chainMember

	phase phase
	// The id of the lock call on the present stream, until its last event. Otherwise 0.
	callID uint64
	// The request was sent, so a server may know it.
	mayExist bool
	// A server has answered the request at least once.
	wasServed bool
	// A server has reported a position or a grant for this request id.
	wasInQueue bool
	// The lock was granted without a wait.
	wasFree bool
	// The request has missed its turn, and was made again with a new id.
	hasMissedTurn bool
	// The request is sent again after a pause, and not earlier because of a new stream.
	delayed bool
	// The run time since which the request has had no server, or never.
	unservedSince time.Duration
	// The run time since which the present stream has owed the end of the wait, or never.
	owedSince time.Duration

	token           uint64
	slot            uint32
	members         []string
	lowestValid     uint64
	previousOutcome *pb.Outcome
	// The lock is certainly held until the deadline. The server ends the lease a little later, at most at leaseEnd.
	deadline, leaseEnd time.Duration
	// The length of the lease that the caller wants, and the length that a renewal gives.
	ttl, lease time.Duration
	// The length of the last lease that the server has confirmed.
	confirmedLength time.Duration
	// The end of MaxHold or the deadline of a revoke, whichever is earlier, or never.
	limit time.Duration
	// The first request came from a call for work, so the lock can have a margin: see margins.go.
	isForWork bool
	doubt     doubt
	// The lock was granted on the present stream, and heartbeats with a higher number than grantedAsOf renew it.
	onStream    bool
	grantedAsOf uint64
	// Heartbeats only confirm the length in the grant, so a lock with another length needs renew calls.
	hasNewTTL bool
	// An automatic renew call has no response yet.
	renewing bool
	// The server has refused the unlock for now, so heartbeats must not keep the lock.
	unlockDelayed bool
	// A loss that an event has reported during the unlock, or nil. It counts for work if the response to the unlock tells of none.
	lateLoss error
	// The lease is shorter than the TTL, because MaxHold is almost over.
	atMaxHold bool
	// Work still needs the lock, so unlockAll leaves it out.
	outlastsClose bool
	// The longest stall of the program since the last renewal.
	stall stall
}

func newTicket(observer observer, key string, options LockOptions, waitEnd time.Duration) ticket {
	t := ticket{observer: observer, key: key, options: options, waitEnd: waitEnd, ttl: options.TTL}
	if t.ttl == 0 {
		t.ttl = defaultTTL
	}
	t.startAgain()
	return t
}

// startAgain makes this a new request, which no server knows.
func (t *ticket) startAgain() {
	t.requestID = randomBytes(16)
	t.phase = waiting
	t.token = 0
	t.deadline = 0
	t.limit = never
	t.mayExist = false
	t.wasInQueue = false
	t.wasFree = false
	t.atMaxHold = false
	// An acknowledgement that was not sent yet is dropped, and gets no response.
	t.renewing = false
}

// noteServed records that a server has answered the request.
func (t *ticket) noteServed() {
	t.wasServed = true
	t.unservedSince = never
}

// noteLimit records a time that no renewal can extend. It is nil if there is none.
func (t *ticket) noteLimit(left *durationpb.Duration, now time.Duration) {
	if left != nil {
		t.limit = earlier(t.limit, after(now, left.AsDuration()))
	}
}

// noteFailedAttempt records what the error of a lock call says about the request.
func (t *ticket) noteFailedAttempt(wasNew bool, err *Error) {
	t.forgetUnconfirmedGrant()

	wasNeverAccepted := wasNew && !err.isTransient()
	// A key only moves to another partition when it has no tickets.
	hasMoved := err.Reason == "WRONG_PARTITION" && t.phase == waiting
	if wasNeverAccepted || hasMoved {
		t.mayExist = false
	}
}

// forgetUnconfirmedGrant lets the request wait again if its caller has not got the lock yet.
func (t *ticket) forgetUnconfirmedGrant() {
	if t.phase == granted {
		t.phase = waiting
		t.token = 0
	}
}

// isWanted returns true if a caller waits for the lock or holds it.
func (t *ticket) isWanted() bool { return t.phase <= held }

// isUnsent returns true if the request waits for this client, and not for a server.
func (t *ticket) isUnsent() bool {
	if t.inChain != nil {
		return !t.inChain.chain.wasSent()
	}
	return t.callID == 0
}

// dependsOnArrival returns true if only its time of arrival says how new the request is. A second ticket could replace a request that
// is really newer.
func (t *ticket) dependsOnArrival() bool { return t.options.Newest && t.options.Sequence == nil }

// hasMissedGrant returns true if this loss only means that the grant has run out before the caller got it.
func (t *ticket) hasMissedGrant(reason pb.LostReason, now time.Duration) bool {
	if t.phase != waiting && t.phase != granted {
		return false
	}
	// A free lock whose time is shorter than a round trip would be granted and missed again and again.
	switch reason {
	case pb.LostReason_LOST_REASON_EXPIRED, pb.LostReason_LOST_REASON_DISCONNECTED:
		return !t.wasFree || now < t.waitEnd
	case pb.LostReason_LOST_REASON_MAX_HOLD:
		return !t.wasFree
	}
	return reason == pb.LostReason_LOST_REASON_NOT_ACKED
}

// yieldsTurn returns true if the server may pass over the request while the session is silent. That happens only once, so that a slow
// client does not starve.
func (t *ticket) yieldsTurn() bool {
	return t.options.Permits > 0 && !t.options.isJob() && !t.options.Newest && !t.hasMissedTurn
}

// request returns a new message for each attempt, because gRPC may still be reading the previous one.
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
		// With a timeout of 0, the reason of a refusal would be another one.
		request.WaitTimeout = durationpb.New(later(time.Millisecond, t.waitEnd-now))
	}
	if t.phase != held && o.WaitTimeout != 0 {
		// An empty list would promise that all requests within this lock name it, but they may have another context.
		if keys := t.observer.enclosingKeys(); len(keys) > 0 {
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

// expired returns the loss at the end of a lease. At the end of MaxHold, the problem is not the cause.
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

// noteLateLoss handles the last event of a lock call during the unlock. Unlocked tells nothing, because that unlock also causes it.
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

func (t *ticket) notAcquired(reason, cause string) error {
	return &Error{Reason: reason, Message: "lock " + t.key + " was not acquired" + cause, kind: ErrNotAcquired}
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
	if holder := refused.GetObstacle().GetHolder(); holder != nil && holder.Owner == "" {
		cause += ": held by another client"
	} else if holder != nil {
		cause += ": held by " + holder.Owner
	} else if operator := refused.GetObstacle().GetOperator(); operator != nil {
		cause += ": " + operator.By + ": " + operator.Message
	}
	return t.notAcquired(reason, cause)
}

// failure returns the error of a lock call for its caller.
func (t *ticket) failure(event *pb.SessionError) *Error {
	if event.Reason == "INVALID_MODE" && t.options.dependsOnRuns() {
		return &Error{Reason: "UNIMPLEMENTED", Message: "the server is too old for the once and sequence options; upgrade the server"}
	}
	return fromEvent(event)
}

type callKind uint8

const (
	lockCall callKind = iota
	unlockCall
	// A renewal or an acknowledgement, which the session sends by itself.
	renewCall
	// A renewal for which a caller waits.
	extendCall
	// A call without any effect.
	probeCall
	// A gRPC call of its own. Unlike the calls of a session, it can concern the locks of any owner.
	unaryCall
)

// call is a call that has no response yet.
type call struct {
	kind callKind
	// It is nil for a unary call.
	ticket *ticket
	// The lock that an unlock or a renewal concerns. It is 0 for the cancellation of a request.
	token uint64
	// The new length of the lease for an extension, or 0.
	ttl time.Duration
	// For an unlock. If the server refuses the outcome, the caller gets the refusal after an unlock without it.
	outcome *pb.Outcome
	refusal error
	// The connection runs this for a unary call.
	invoke func(context.Context, pb.LockServiceClient) (any, error)
	// Set as long as a caller waits for an extension or a unary call. It must neither block nor call the session.
	done func(response any, err error)

	// The times of the caller's request, and of the last attempt. A lease counts from the latter.
	started, sent time.Duration
	// No server can know the call before its last attempt.
	firstAttempt bool
	wasSent      bool
	// The run time from which the timeout counts, or never.
	unservedSince time.Duration
	// Why the last attempt has failed.
	failure *Error
}

// finish tells the caller, who then waits no more.
func (c *call) finish(response any, err error) {
	if done := c.done; done != nil {
		c.done = nil
		done(response, err)
	}
}

// isObsolete returns true if the response to the call would change nothing.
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

// isNeeded returns true if the call should be sent, or sent again.
func (c *call) isNeeded() bool {
	abandoned := c.done == nil && (c.kind == extendCall || c.kind == unaryCall)
	return !abandoned && !c.isObsolete()
}

// message returns the call for a batch.
func (c *call) message(id uint64, now time.Duration) *pb.SessionCall {
	t := c.ticket
	message := &pb.SessionCall{Id: id}
	switch c.kind {
	case lockCall:
		message.Call = &pb.SessionCall_Lock{Lock: t.request(now)}
	case unlockCall:
		unlock := &pb.UnlockRequest{Key: t.key, FencingToken: c.token, RequestId: t.requestID, Outcome: c.outcome}
		unlock.Abandoned = t.phase == givenUp
		message.Call = &pb.SessionCall_Unlock{Unlock: unlock}
	case probeCall:
		// This cancels a request that does not exist. Unlike a get, it needs no further permission.
		message.Call = &pb.SessionCall_Unlock{Unlock: &pb.UnlockRequest{Key: t.key, RequestId: []byte("a probe, no lock")}}
	default:
		message.Call = &pb.SessionCall_Renew{Renew: &pb.RenewItem{Key: t.key, FencingToken: c.token, Ttl: optional(c.ttl)}}
	}
	return message
}

// unlockResult returns the loss if the lock had ended before its unlock.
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
	case c.firstAttempt && response.ReleasedBy == pb.ReleasedBy_RELEASED_BY_UNKNOWN:
		return t.forgotten()
	case c.firstAttempt:
		// Servers up to version 0.4 do not say who has released a lock.
		return t.unlockedByOther()
	case t.options.isJobSuccess(c.outcome):
		// The earlier attempt has probably released the lock, but the response does not prove that.
		return unavailable("lock " + t.key + " is no longer held, but no server acknowledged the job's success; the job may run again")
	}
	// The response to an earlier attempt was lost.
	return nil
}

func optional(duration time.Duration) *durationpb.Duration {
	if duration == 0 {
		return nil
	}
	return durationpb.New(duration)
}

// randomPart returns between nothing and half of a duration.
func randomPart(duration time.Duration) time.Duration {
	return duration / 512 * time.Duration(randomBytes(1)[0])
}

// randomBytes does not use math/rand, which is the same in all processes before Go 1.20.
func randomBytes(count int) []byte {
	bytes := make([]byte, count)
	if _, err := rand.Read(bytes); err != nil {
		// From Go 1.24 on, rand.Read itself ends the program.
		panic(err)
	}
	return bytes
}
