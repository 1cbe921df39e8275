//go:build !linux

package ticketlock

import "time"

var started = time.Now()

// now can stop while the machine sleeps. The client then notices a loss with its next renewal.
func now() time.Duration {
	return time.Since(started)
}
