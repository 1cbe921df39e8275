// The load for waiting.py: clients with their own connections take turns with one lock.
//
// It prints one line of JSON. It fails if the lock has two holders, or if a client never gets its turn.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	warmUp = 200 * time.Millisecond
	// The time in which the last waiters have to finish after the end of the load.
	patience = 20 * time.Second
)

type load struct {
	work, meanPause time.Duration
	// The measured time. No client makes a request after its end.
	start, end time.Time
	holders    atomic.Int32
}

func main() {
	var l load
	library := flag.String("library", "ticketlock", "the lock library")
	address := flag.String("address", "", "the server, as HOST:PORT")
	clients := flag.Int("clients", 16, "the number of clients")
	duration := flag.Duration("duration", 3*time.Second, "the measured time")
	flag.DurationVar(&l.work, "work", 0, "the time for which a client holds the lock")
	flag.DurationVar(&l.meanPause, "pause", 0, "the mean time between an unlock and the next request")
	flag.Parse()

	connect := libraries[*library]
	if connect == nil {
		log.Fatalf("-library: %q is unknown; libraries.go has the names", *library)
	} else if *address == "" {
		log.Fatal("-address: name the server, as HOST:PORT")
	}

	locks := make([]lock, *clients)
	for number := range locks {
		locks[number] = connect(*address)
		// Some libraries only connect for their first request.
		unlock := locks[number]()
		unlock()
	}

	l.start = time.Now().Add(warmUp)
	l.end = l.start.Add(*duration)
	time.AfterFunc(time.Until(l.end)+patience, func() { log.Fatal("a client still waits, long after the load has ended") })
	result := summarise(l.run(locks), l.start, l.end)
	fmt.Println(string(must(json.Marshal(result))))
}

// run returns the turns of all clients, in the order of their grants.
func (l *load) run(locks []lock) []turn {
	byClient := make([][]turn, len(locks))
	var running sync.WaitGroup
	for number, acquire := range locks {
		running.Go(func() {
			for time.Now().Before(l.end) {
				byClient[number] = append(byClient[number], l.takeTurn(acquire))
				time.Sleep(rand.N(2*l.meanPause + 1))
			}
		})
	}
	running.Wait()

	turns := slices.Concat(byClient...)
	slices.SortFunc(turns, func(one, other turn) int { return one.granted.Compare(other.granted) })
	return turns
}

func (l *load) takeTurn(acquire lock) turn {
	t := turn{requested: time.Now()}
	unlock := acquire()
	if l.holders.Add(1) > 1 {
		log.Fatal("the lock has two holders")
	}

	t.granted = time.Now()
	time.Sleep(l.work)
	t.finished = time.Now()

	l.holders.Add(-1)
	unlock()
	return t
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
