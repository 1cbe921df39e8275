// Package ticketlock is the Go client for Ticketlock, a distributed lock service with FIFO queues.
//
// Applications create a client with [NewClient], and run a critical section with [Client.WithLock]. Use [Client.WithLocks] for multi-key
// locking, [Client.Lead] for leader election, and [LockOptions] for shared locks and semaphores.
//
// The client renews leases and reconnects automatically, but it cannot stop your code if a lock is lost. Return from your callback when its
// context is cancelled, and send [Lock.FencingToken] with every write so that the protected resource can reject stale holders.
package ticketlock

// The package has three layers, each of which depends only on the one below:
//
//   - client.go, acquire.go and lock.go are the public API. They pick a session for each key and count re-entries. work.go runs a callback
//     under these locks, and multi_key.go and leader.go build on it. observer.go reports their events to Hooks.Observer.
//   - connection.go drives a session over a stream and detects an unresponsive server. servers.go selects the address, and dial.go connects
//     to it.
//   - session.go is a state machine without I/O or clocks. Its parts are requests.go, failures.go, leases.go, stalls.go, chain.go,
//     outbox.go and ticket.go.
//
// A single mutex per client protects all three layers. Nothing that can block runs while it is held: no I/O, logging or callbacks.
