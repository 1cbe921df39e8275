/**
 * Client of Ticketlock, a fair distributed lock service. Start with {@link io.ticketlock.Client}.
 *
 * <p>Behind the public classes, {@code Run} ties work to its locks in the thread of the caller.
 * {@code Claim} and {@code Hold} count re-entries, and {@code Sessions} chooses a session for each
 * key. {@code Session} is a state machine without I/O, and {@code Connection} runs it on a stream
 * of gRPC. These belong to the one thread of {@code Loop}. The threads of the application post
 * tasks to it, and wait for futures. No code waits in a monitor, because that would pin a virtual
 * thread on Java 21.
 */
package io.ticketlock;
