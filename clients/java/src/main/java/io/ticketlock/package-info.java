/**
 * The Java client for Ticketlock, a distributed lock service with FIFO queues. Applications start
 * with {@link io.ticketlock.Client}, which provides automatic lease renewal, shared locks,
 * semaphores, multi-key locking and leader election.
 *
 * <p>Implementation notes for maintainers: {@code Run} executes a callback under its locks in the
 * caller's thread. {@code Claim} and {@code Hold} count reentrant acquisitions, and {@code
 * Sessions} picks a session for each key. {@code Session} is a state machine without I/O, which
 * {@code Connection} drives over a gRPC stream. Except for {@code Run}, these classes are confined
 * to the single {@code Loop} thread: application threads post tasks to it and wait on futures.
 */
package io.ticketlock;
