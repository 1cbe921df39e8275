/**
 * Spring Boot auto-configuration for Ticketlock. {@link
 * io.ticketlock.spring.TicketlockAutoConfiguration} declares the beans.
 */
package io.ticketlock.spring;
