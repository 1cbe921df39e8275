// Package ticketlock is the client of Ticketlock, a fair distributed lock service. Start with [NewClient] and [Client.WithLock].
//
// A client waits in the queue, renews its locks, and reconnects by itself. It cannot stop your code: end the work when
// its context ends, and send [Lock.FencingToken] with each write.
package ticketlock

// The package has three layers, each of which only knows the next one:
//
//   - client.go, acquire.go and lock.go are the public API. They choose a session for each key, and count re-entries.
//     work.go runs a function under such locks, also for several_keys.go and leader.go.
//   - connection.go runs a session on a stream, and notices silence. servers.go chooses the address, and dial.go connects to it.
//   - session.go is a state machine without I/O or clocks. Its parts are requests.go, failures.go, leases.go, stalls.go,
//     chain.go, outbox.go and ticket.go.
//
// One mutex of the client protects all three. Nothing that can block happens while it is locked: no I/O, logging or callback.
