package ticketlock

// The facts of a grant. They do not change while the lock is held, and a re-entry has the same ones.

import pb "ticketlock/v1"

// Outcome is the result of a holder's work.
type Outcome struct {
	Status OutcomeStatus
	// Note is the text that the holder has sent with its unlock.
	Note string
	// Literals must name their fields, so that more can be added.
	_ struct{}
}

// OutcomeStatus says how a holder's work has ended.
type OutcomeStatus int

const (
	// OutcomeUnspecified means that there was no holder, or that it has reported nothing.
	OutcomeUnspecified = OutcomeStatus(pb.OutcomeStatus_OUTCOME_STATUS_UNSPECIFIED)
	// OutcomeSuccess means that the holder has reported a success.
	OutcomeSuccess = OutcomeStatus(pb.OutcomeStatus_OUTCOME_STATUS_SUCCESS)
	// OutcomeFailure means that the holder has reported a failure.
	OutcomeFailure = OutcomeStatus(pb.OutcomeStatus_OUTCOME_STATUS_FAILURE)
	// OutcomeLost means that the lock has ended without an unlock, so the work may be incomplete.
	OutcomeLost = OutcomeStatus(pb.OutcomeStatus_OUTCOME_STATUS_LOST)
)

// String returns "unspecified", "success", "failure" or "lost".
func (s OutcomeStatus) String() string {
	switch s {
	case OutcomeSuccess:
		return "success"
	case OutcomeFailure:
		return "failure"
	case OutcomeLost:
		return "lost"
	}
	return "unspecified"
}

// LowestValid returns the smallest fencing token that was valid for the key at the grant. A resource can refuse smaller ones without
// refusing the other holders of a shared lock or a semaphore. For an exclusive lock, it is the same as FencingToken.
func (l *Lock) LowestValid() uint64 { return l.hold.ticket.lowestValid }

// PreviousOutcome returns the result of the previous holder, if this request was already waiting when that lock ended.
func (l *Lock) PreviousOutcome() Outcome {
	previous := l.hold.ticket.previousOutcome
	return Outcome{Status: OutcomeStatus(previous.GetStatus()), Note: previous.GetNote()}
}
