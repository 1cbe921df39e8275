package ticketlock

// A context names the holds around its work, as a list that begins with the innermost one. The holds can belong to several clients, so
// the list needs no mutex.

import "context"

// The number of enclosing keys that the server accepts, and the bytes that fit into a message beside the rest of a request.
const (
	enclosingKeysMax  = 100
	enclosingBytesMax = 6 * 1024
)

// holdKey is the key of the innermost hold in a context.
type holdKey struct{}

// innermostIn returns the list of a context, or nil.
func innermostIn(ctx context.Context) *hold {
	innermost, _ := ctx.Value(holdKey{}).(*hold)
	return skipEnded(innermost)
}

// skipEnded keeps a lost hold whose work still runs, so that a re-entry fails instead of getting a new token.
func skipEnded(h *hold) *hold {
	for h != nil && h.over.Load() && h.working.Load() == 0 {
		h = h.outer.Load()
	}
	return h
}

// next returns the hold around this one, or nil. It removes ended holds from the list.
func (h *hold) next() *hold {
	outer := h.outer.Load()
	remaining := skipEnded(outer)
	if remaining != outer {
		h.outer.Store(remaining)
	}
	return remaining
}

// nestIn puts a new hold in front of a list. Whenever the list has doubled, it removes all ended holds, so that a program which always
// locks the next key and releases an earlier one does not keep them in memory.
func (h *hold) nestIn(outer *hold) {
	if outer == nil {
		return
	}
	h.outer.Store(outer)
	if outer.nestingsUntilSweep > 0 {
		h.nestingsUntilSweep = outer.nestingsUntilSweep - 1
		return
	}
	for ; outer != nil; outer = outer.next() {
		h.nestingsUntilSweep++
	}
}

// findHold returns this client's outermost hold of the key in a list, or nil.
func (c *Client) findHold(innermost *hold, key string) (found *hold) {
	for h := innermost; h != nil; h = h.next() {
		if h.client == c && h.ticket.key == key {
			found = h
		}
	}
	return found
}

// enclosingKeys returns the last keys that the caller still holds through this client, the innermost last.
func (h *hold) enclosingKeys() []string {
	var keys []string
	bytes := 0
	for outer := h.next(); outer != nil && len(keys) < enclosingKeysMax; outer = outer.next() {
		if outer.client != h.client || outer.over.Load() {
			continue
		}
		bytes += len(outer.ticket.key)
		if bytes > enclosingBytesMax {
			break
		}
		keys = append(keys, outer.ticket.key)
	}

	for i, j := 0, len(keys)-1; i < j; i, j = i+1, j-1 {
		keys[i], keys[j] = keys[j], keys[i]
	}
	return keys
}
