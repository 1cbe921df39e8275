// Goal: every ending of a run produces the result specified in the table that all clients share (endingsFile).

package ticketlock

import (
	"context"
	"errors"
	"os"
	"strconv"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "ticketlock/v1"
)

const endingsFile = "../../tests/client_scenarios/services/endings.txt"

// row is one line of the table, keyed by column name.
type row map[string]string

func TestEndingsOfTheTable(t *testing.T) {
	rows := rowsForGo(t)
	check(t, len(rows) > 0, true)
	for _, row := range rows {
		e := row.ending()
		if got := describeResult(e, conclude(e)); got != row["result"] {
			t.Errorf("%v: got the result %s", row, got)
		}
		if got := queuesAgain(e); got != row.isYes("again") {
			t.Errorf("%v: queuesAgain has returned %t", row, got)
		}
	}
}

func TestOnlyAReasonFromTheServerPutsALossAfterTheWork(t *testing.T) {
	const ended = pb.UnlockResult_UNLOCK_RESULT_ALREADY_RELEASED
	unknown := &pb.UnlockResponse{Result: ended, ReleasedBy: pb.ReleasedBy_RELEASED_BY_UNKNOWN}
	disconnected := &pb.UnlockResponse{Result: ended, EndedBy: pb.LostReason_LOST_REASON_DISCONNECTED}
	revoked := &pb.SessionEvent{Event: &pb.SessionEvent_Lost{Lost: &pb.Lost{Reason: pb.LostReason_LOST_REASON_REVOKED}}}
	refused := &pb.SessionEvent{Event: &pb.SessionEvent_Refused{Refused: &pb.Refused{Reason: pb.RefusedReason_REFUSED_REASON_NOT_HELD}}}
	for _, test := range []struct {
		// If event is set, the stream breaks after it, and response answers the retried unlock.
		event    *pb.SessionEvent
		response *pb.UnlockResponse
		want     string
	}{
		{nil, disconnected, "value"},
		{nil, unknown, "interrupted:DISCONNECTED"},
		{nil, &pb.UnlockResponse{Result: pb.UnlockResult_UNLOCK_RESULT_NOT_FOUND}, "interrupted:EXPIRED"},
		{revoked, unknown, "interrupted:REVOKED"},
		{refused, unknown, "interrupted:DISCONNECTED"},
		{refused, disconnected, "value"},
	} {
		m := newMachine(t)
		r, request := m.hold("k", LockOptions{})
		m.unlock(&r.ticket, workSucceeded, m.now)
		unlock := m.onlyCall()
		if test.event != nil {
			m.answer(request, test.event)
			m.disconnect()
			m.open("store", 10_000)
			unlock = m.onlyCall()
		}
		m.answer(unlock, &pb.SessionEvent{Event: &pb.SessionEvent_Unlock{Unlock: test.response}})

		e := ending{releases: []release{judgeRelease("k", nil, r.orLateLoss(r.end))}}
		if got := describeResult(e, conclude(e)); got != test.want {
			t.Errorf("%v: got %s", test, got)
		}
	}
}

func rowsForGo(t *testing.T) (rows []row) {
	text, err := os.ReadFile(endingsFile)
	check(t, err, nil)
	var columns []string
	for line := range strings.SplitSeq(string(text), "\n") {
		words := strings.Fields(line)
		if len(words) == 0 || strings.HasPrefix(line, "#") {
			continue
		} else if columns == nil {
			columns = words
			continue
		}

		check(t, len(words), len(columns))
		next := row{}
		for i, column := range columns {
			next[column] = words[i]
		}
		if next["clients"] == "all" || strings.Contains(","+next["clients"]+",", ",go,") {
			rows = append(rows, next)
		}
	}
	return rows
}

func (r row) isYes(column string) bool {
	if r[column] != "yes" && r[column] != "no" {
		panic("unknown word " + r[column])
	}
	return r[column] == "yes"
}

func (r row) ending() ending {
	var e ending
	switch r["stop"] {
	case "-":
	case "cancelled":
		e.callerErr = context.Canceled
	case "closed":
		e.stop = stop{cause: stoppedByClose, err: ErrClosed}
	default:
		panic("unknown word " + r["stop"])
	}
	if r.isYes("revoked") {
		// The revoke must have come first, because the client ignores it once the run is cancelled for another reason.
		e.stop = stop{cause: stoppedByRevocation, err: &Error{Reason: "REVOKED"}}
	}
	if r["locks"] == "-" {
		return ending{refusal: r.refusal(), isLostReentry: strings.HasPrefix(r["work"], "reentry:"), stop: e.stop}
	}

	e.workErr = workErrorFor(r["work"])
	e.mustFinish = r["job"] != "log" && r.isYes("job")
	e.isJob = e.mustFinish || r["job"] == "log"
	e.isUnwanted = r["stop"] != "-"
	for word := range strings.SplitSeq(r["locks"], ",") {
		e.releases = append(e.releases, releaseFor(word))
	}
	return e
}

func (r row) refusal() error {
	kind, reason, _ := strings.Cut(r["work"], ":")
	switch kind {
	case "not_acquired":
		return refusalFor(reason, r["stop"] == "cancelled")
	case "status":
		name, reason, _ := strings.Cut(reason, ":")
		var code codes.Code
		if err := code.UnmarshalJSON([]byte(strconv.Quote(name))); err != nil {
			panic(err)
		}
		return fromEvent(&pb.SessionError{Code: int32(code), Reason: reason})
	case "busy":
		return fromEvent(&pb.SessionError{Code: int32(codes.ResourceExhausted), Reason: reason, RetryAfter: durationpb.New(second)})
	case "lost", "reentry":
		return lossFor(reason)
	case "closed":
		return ErrClosed
	}
	panic("unknown word " + r["work"])
}

// refusalFor returns the error for a lock that was not acquired. As in the client, a wait that the caller cancelled fails with the
// context's error.
func refusalFor(reason string, isCancelled bool) error {
	if isCancelled {
		return context.Canceled
	}
	number := pb.RefusedReason_value["REFUSED_REASON_"+reason]
	if number == 0 {
		return new(ticket).notAcquired(reason, "")
	}
	return new(ticket).refusal(&pb.Refused{Reason: pb.RefusedReason(number)})
}

func lossFor(reason string) error {
	if reason == "CLOSED" {
		return ErrClosed
	}
	return new(ticket).lost(reason, "was lost")
}

func workErrorFor(word string) error {
	switch kind, reason, _ := strings.Cut(word, ":"); kind {
	case "value":
		return nil
	case "error":
		return errors.New("the application has failed")
	case "nested":
		return refusalFor(reason, false)
	case "context":
		return context.DeadlineExceeded
	}
	panic("unknown word " + word)
}

func releaseFor(word string) release {
	switch kind, reason, _ := strings.Cut(word, ":"); kind {
	case "held":
		return judgeRelease("k", nil, nil)
	case "unconfirmed":
		return judgeRelease("k", nil, orTimeoutError(nil))
	case "released":
		return judgeRelease("k", errReleasedByWork, nil)
	case "lost", "ending":
		return judgeRelease("k", lossFor(reason), lossFor(reason))
	case "late":
		return judgeRelease("k", nil, lossFor(reason))
	case "forgotten":
		return judgeRelease("k", nil, new(ticket).forgotten())
	}
	panic("unknown word " + word)
}

func describeResult(e ending, err error) string {
	switch {
	case err == nil:
		return "value"
	case err == e.refusal:
		return "refusal"
	case err == e.workErr:
		return "error"
	case errors.Is(err, ErrNotAcquired), errors.Is(err, ErrAlreadyDone), errors.Is(err, ErrUnavailable):
		return "an error of work that has never begun"
	case errors.Is(err, ErrWorkInterrupted):
		return "interrupted:" + reasonOf(err)
	case errors.Is(err, ErrWorkUnconfirmed):
		return "unconfirmed"
	}
	return err.Error()
}
