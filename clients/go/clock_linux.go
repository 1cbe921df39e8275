package ticketlock

import (
	"time"

	"golang.org/x/sys/unix"
)

// now returns the time since the start of the machine. Leases also end while it sleeps, but the clock of time.Now stops then.
func now() time.Duration {
	var spec unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &spec); err != nil {
		panic(err)
	}
	return time.Duration(spec.Nano())
}
