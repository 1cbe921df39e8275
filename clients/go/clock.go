package ticketlock

import (
	"math"
	"time"
)

// A point in time is the time.Duration that now returns. This one is later than all others. As a length, it means "no limit".
const never = time.Duration(math.MaxInt64)

// after adds a duration to a point in time without an overflow.
func after(start, duration time.Duration) time.Duration {
	if duration >= never-start {
		return never
	}
	return start + duration
}

func earlier(a, b time.Duration) time.Duration {
	if a < b {
		return a
	}
	return b
}

func later(a, b time.Duration) time.Duration {
	if a > b {
		return a
	}
	return b
}
