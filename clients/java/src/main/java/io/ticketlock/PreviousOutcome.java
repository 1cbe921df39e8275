package io.ticketlock;

import io.ticketlock.v1.Outcome;

/**
 * How the work of the previous holder has ended, and the note of its unlock, which can be empty.
 */
public record PreviousOutcome(Status status, String note) {
  /** The result of the previous holder. */
  public enum Status {
    /** The request has not waited for a holder, or that holder has reported no result. */
    UNSPECIFIED,
    SUCCESS,
    FAILURE,
    /** The lock has ended without an unlock. */
    LOST
  }

  static PreviousOutcome fromProto(Outcome outcome) {
    Status status =
        switch (outcome.getStatus()) {
          case OUTCOME_STATUS_SUCCESS -> Status.SUCCESS;
          case OUTCOME_STATUS_FAILURE -> Status.FAILURE;
          case OUTCOME_STATUS_LOST -> Status.LOST;
          default -> Status.UNSPECIFIED;
        };
    return new PreviousOutcome(status, outcome.getNote());
  }
}
