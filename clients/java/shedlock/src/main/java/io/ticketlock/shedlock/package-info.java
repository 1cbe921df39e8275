/** Lets ShedLock use Ticketlock, with {@link io.ticketlock.shedlock.TicketlockLockProvider}. */
package io.ticketlock.shedlock;
