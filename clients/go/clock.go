package ticketlock

import (
	"math"
	"time"
)

// Timestamps in this package are time.Duration values, as returned by now. never is later than every other timestamp. As a duration, it
// means "no limit".
const never = time.Duration(math.MaxInt64)

// after returns start + duration, saturating at never.
func after(start, duration time.Duration) time.Duration {
	if duration >= never-start {
		return never
	}
	return start + duration
}
