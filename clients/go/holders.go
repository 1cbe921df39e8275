package ticketlock

// This file describes, for an error message, the holder that blocked a request.

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	pb "ticketlock/v1"
)

// describeHolder returns a text such as "held by web-3/4711 for 2.1s with fencing token 17 (pid=4711)".
func describeHolder(holder *pb.Holder) string {
	text := "held by another client"
	if holder.Owner != "" {
		text = "held by " + holder.Owner
	}
	if holder.Held != nil {
		text += " for " + holder.Held.AsDuration().Round(time.Millisecond).String()
	}
	if holder.FencingToken != 0 {
		text += fmt.Sprintf(" with fencing token %d", holder.FencingToken)
	}

	var entries []string
	for name, value := range holder.Metadata {
		// A command line can contain secrets, and applications log their errors.
		if name != "command" {
			entries = append(entries, name+"="+value)
		}
	}
	if len(entries) > 0 {
		slices.Sort(entries)
		text += " (" + strings.Join(entries, ", ") + ")"
	}
	return escapeControls(text)
}

// escapeControls escapes the characters with which another client's text could break or reorder a log line.
func escapeControls(text string) string {
	var escaped strings.Builder
	for _, char := range text {
		if unicode.In(char, unicode.Cc, unicode.Zl, unicode.Zp, unicode.Bidi_Control) {
			escaped.WriteString(strings.Trim(strconv.QuoteRune(char), "'"))
		} else {
			escaped.WriteRune(char)
		}
	}
	return escaped.String()
}
