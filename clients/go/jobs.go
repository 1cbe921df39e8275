package ticketlock

// The options for jobs: Once, Sequence and RecordRun.

import (
	"fmt"
	"regexp"
	"strings"
	"unicode"
	"unicode/utf8"

	"google.golang.org/grpc/codes"

	pb "ticketlock/v1"
)

const (
	onceBytesMax = 128
	sequenceMax  = 1<<53 - 1
)

// template matches a job ID that a shell, a template engine or strftime should have expanded. Before a hexadecimal digit, %F is
// percent-encoding.
var template = regexp.MustCompile(`\$\(date|\$\{.*\}|\{\{.*\}\}|%Y|%F([^0-9A-Fa-f]|$)|^\{[A-Za-z_]\w*\}$`)

// dependsOnRuns reports whether earlier runs of the job determine whether the request is granted or skipped.
func (o *LockOptions) dependsOnRuns() bool { return o.Once != nil || o.Sequence != nil }

// isJob reports whether the request is a job, whose outcome the server records.
func (o *LockOptions) isJob() bool { return o.RecordRun || o.dependsOnRuns() }

// isJobSuccess reports whether an unlock with this outcome marks a job as successful.
func (o *LockOptions) isJobSuccess(outcome *pb.Outcome) bool {
	return o.isJob() && outcome.GetStatus() == pb.OutcomeStatus_OUTCOME_STATUS_SUCCESS
}

// completeJob validates the job options. It also copies the values behind Once and Sequence, because the caller could modify them while the
// request waits.
func (o *LockOptions) completeJob() error {
	field := "record_run"
	option := "RecordRun"
	if o.Sequence != nil {
		number := *o.Sequence
		field = "sequence"
		option = "Sequence"
		o.Sequence = &number
		o.Newest = true
		if number > sequenceMax {
			return invalidJob(field, fmt.Sprintf("Sequence: expected a number from 0 to 2^53 - 1, got %d", number))
		}
	}
	if o.Once != nil {
		id := *o.Once
		field = "once"
		option = "Once"
		o.Once = &id
		if id == "" || len(id) > onceBytesMax || !utf8.ValidString(id) || strings.IndexFunc(id, unicode.IsControl) >= 0 {
			const expected = "an ID (such as a date) of 1 to 128 bytes of UTF-8 without control characters"
			return invalidJob(field, fmt.Sprintf("Once: expected %s, got %q", expected, id))
		}
		if template.MatchString(id) {
			const problem = "is an unexpanded template, so the job would be skipped forever after its first success"
			return invalidJob(field, fmt.Sprintf("Once: the ID %q %s; pass the actual value, such as day.Format(time.DateOnly)", id, problem))
		}
	}
	if o.dependsOnRuns() && (o.Shared || o.Permits != 0) {
		return invalidJob(field, option+": requires an exclusive lock; remove Shared, Permits and Capacity")
	} else if o.isJob() && o.Reentrant {
		return invalidJob(field, option+": has no effect because the client handles a reentrant acquisition locally; remove Reentrant")
	}
	return nil
}

func invalidJob(field, message string) *Error {
	return newError(codes.InvalidArgument, "INVALID_JOB", message, map[string]string{"field": field})
}
