package main

// This file calculates the figures of a round from the times that the workers have seen.

import (
	"log"
	"slices"
	"time"
)

// Requests that begin within this time can reach the server in either order, so neither overtakes the other.
const simultaneous = time.Millisecond

// turn is one request of a worker. It has finished when the worker begins to unlock.
type turn struct{ requested, granted, finished time.Time }

type figures struct {
	GrantsPerSecond float64 `json:"grants_per_second"`
	// The median time from the end of one worker's work to the start of the next one's.
	HandOverMs float64 `json:"hand_over_ms"`
	WaitP99Ms  float64 `json:"wait_p99_ms"`
	// The share of the requests that were granted after a later one.
	OvertakenPercent float64 `json:"overtaken_percent"`
}

// summarise needs the turns in the order of their grants. Waits that outlast the end count, because they can be the longest.
func summarise(turns []turn, start, end time.Time) figures {
	var handOvers, waits []time.Duration
	var latestRequest time.Time
	overtaken := 0
	for index := 1; index < len(turns); index++ {
		previous := turns[index-1]
		if previous.requested.After(latestRequest) {
			latestRequest = previous.requested
		}
		t := turns[index]
		if t.granted.Before(start) {
			continue
		}

		waits = append(waits, t.granted.Sub(t.requested))
		if latestRequest.Sub(t.requested) > simultaneous {
			overtaken++
		}
		if t.granted.Before(end) {
			handOvers = append(handOvers, t.granted.Sub(previous.finished))
		}
	}

	if len(handOvers) == 0 {
		log.Fatal("the lock was not granted in the measured time")
	}
	return figures{
		GrantsPerSecond:  float64(len(handOvers)) / end.Sub(start).Seconds(),
		HandOverMs:       percentileMs(handOvers, 50),
		WaitP99Ms:        percentileMs(waits, 99),
		OvertakenPercent: 100 * float64(overtaken) / float64(len(waits)),
	}
}

func percentileMs(durations []time.Duration, percent int) float64 {
	slices.Sort(durations)
	return durations[len(durations)*percent/100].Seconds() * 1000
}
