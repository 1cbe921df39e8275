package ticketlock

// This part of the session measures the stalls of the program, so that a loss is not blamed on the server.

import (
	"fmt"
	"time"
)

// A shorter delay of a tick is normal on a busy machine.
const stallMin = 100 * time.Millisecond

// stall is a time in which the client could not run. Its length counts from the tick that it has delayed.
type stall struct {
	length, end time.Duration
}

// measureStall must precede each decision that a lease has ended. After a stall, a caller or a message can come before the late tick.
func (s *session) measureStall(now time.Duration) {
	due := s.tickDue
	if now < after(due, stallMin) {
		return
	}

	s.tickDue = never
	measured := stall{length: now - due, end: now}
	for t := range s.tickets {
		// A lease has enough reserve for a shorter stall.
		endangersLease := due <= t.deadline && measured.length >= t.lease/3
		if endangersLease && measured.length > t.stall.length {
			t.stall = measured
		}
	}
}

// explanation returns the end of the message of a loss. It is empty without a stall.
func (s stall) explanation() string {
	if s.length == 0 {
		return ""
	}
	return fmt.Sprintf(" (this process stalled for at least %.1f s)", s.length.Truncate(100*time.Millisecond).Seconds())
}
