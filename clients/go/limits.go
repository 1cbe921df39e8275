package ticketlock

// This file handles the known ends of a lock: MaxHold and a revoke deadline. A callback is cancelled one margin before the earlier one, so
// that it can stop before the next holder starts. Unlike in the margin of a lease (margins.go), the lock stays held and is still renewed.

import "time"

// limit is the known end of a lock, which no renewal can postpone. The zero value means that there is none.
type limit struct {
	// The earliest end, and the earliest start of a margin. If there are several ends, these two can belong to different ones.
	end, stopAt time.Duration
	// The length of the margin that starts at stopAt, and the error for the callback.
	margin time.Duration
	notice *Error
	// The recipient has received the notice.
	isAnnounced bool
}

// noteLimit records that the lock ends after left. The server repeats a limit after a reconnect, which must not shorten its margin.
func (t *ticket) noteLimit(left, now time.Duration, reason, problem string) {
	l := &t.limit
	end := after(now, left)
	margin := min(left/6, marginMax)
	if l.notice == nil {
		l.end = never
		l.stopAt = never
	}

	l.end = min(l.end, end)
	if end-margin < l.stopAt && !l.isAnnounced {
		l.stopAt = end - margin
		l.margin = margin
		l.notice = t.lost(reason, "is about to be lost: "+problem)
	}
}

// isLastLease reports whether the current lease reaches the limit, so that no renewal could extend it.
func (t *ticket) isLastLease() bool {
	return t.limit.notice != nil && (t.leaseEnd >= t.limit.end || t.confirmedLength < t.lease)
}

// announcementAt returns when to announce the limit, or never if there is nothing to announce.
func (t *ticket) announcementAt() time.Duration {
	switch l := &t.limit; {
	case l.notice == nil || l.isAnnounced:
		return never
	case t.isLastLease():
		// The limit counts from the arrival of a message, which may have been late. The deadline allows for that, and for clock drift.
		return min(l.stopAt, t.deadline-min(l.margin, t.lease/6))
	}
	return t.limit.stopAt
}

// checkLimit announces the limit of a held lock if its margin has started.
func (t *ticket) checkLimit(now time.Duration) {
	if t.phase == held && now >= t.announcementAt() {
		t.limit.isAnnounced = true
		t.recipient.onLimitNear()
	}
}
