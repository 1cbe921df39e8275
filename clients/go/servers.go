package ticketlock

import (
	"cmp"
	"slices"
	"strings"
	"time"
)

const (
	// How long to ignore redirects to an address after it has failed. The address that a standby advertises may be unreachable from this
	// client.
	ignoreTime = 5 * time.Second
	// Bounds the list of tried addresses, because a hostname can keep resolving to new ones.
	triedMax = 256
)

// servers picks the endpoint and IP address for each connection attempt. All endpoints share one store, and one of them is the active
// server. An address can be a load balancer, so reconnecting to it can reach a different server.
type servers struct {
	settings  *settings
	endpoints []string
	index     int
	// The active server according to a standby's redirect, and the last such server that failed.
	advertised, ignored string
	ignoredUntil        time.Duration
	// The index of the standby that redirected the client to the advertised server.
	referrer int
	// At least one connection attempt has used TLS.
	usedTLS bool
	// The IP addresses tried so far, most recent last.
	tried []string
	// The next attempt starts with the most recently tried address.
	kept bool
}

func newServers(settings *settings, endpoints []string) *servers {
	return &servers{settings: settings, endpoints: endpoints}
}

// next returns the endpoint for a new connection attempt.
func (s *servers) next() string {
	endpoint := s.advertised
	if endpoint == "" {
		endpoint = s.endpoints[s.index]
	}
	s.usedTLS = s.usedTLS || isTLS(endpoint)
	return endpoint
}

// keep makes the next attempt go to the same server.
func (s *servers) keep() { s.kept = true }

// skip moves on from the current endpoint without marking it as failed, so the next redirect to it is still followed.
func (s *servers) skip() {
	s.kept = false
	if s.advertised == "" {
		s.index = (s.index + 1) % len(s.endpoints)
	}
	s.advertised = ""
}

// onTimeout fails over from an unresponsive server. If a standby redirected the client there, the client returns to that standby, which is
// about to take over. The next endpoint in the list could be the unresponsive server under another name.
func (s *servers) onTimeout(err *Error, now time.Duration) {
	if s.advertised != "" {
		s.index = s.referrer
	}
	s.failOver(err, now)
}

func (s *servers) failOver(err *Error, now time.Duration) {
	if s.advertised != "" {
		s.ignored = s.advertised
		s.ignoredUntil = now + ignoreTime
		s.skip()
		return
	}
	failed := s.index
	s.skip()
	if err.Reason != "NOT_ACTIVE" {
		return
	}
	named, problem := s.settings.parse(err.Metadata()["active_server"])
	if problem != nil || s.exposesHeaders(s.endpoints[failed], named) {
		return
	}
	if named != s.ignored || now >= s.ignoredUntil {
		s.advertised = named
		s.referrer = failed
	}
}

// exposesHeaders reports whether following a redirect would send the application's headers, which may be secret, over plaintext instead of
// TLS.
func (s *servers) exposesHeaders(from, to string) bool {
	authority := strings.TrimPrefix(to, "http://")
	return s.settings.hasHeaders && isTLS(from) && !isTLS(to) && !isLoopback(authority)
}

// sort moves the most recently tried addresses to the end, because a hung server still accepts connections. After keep, the most recent
// address comes first instead.
func (s *servers) sort(addresses []string) {
	ranks := map[string]int{}
	for i, address := range s.tried {
		ranks[address] = i + 1
		if s.kept && i == len(s.tried)-1 {
			ranks[address] = -1
		}
	}
	slices.SortStableFunc(addresses, func(a, b string) int { return cmp.Compare(ranks[a], ranks[b]) })
}

func (s *servers) onAttempt(address string) {
	others := slices.DeleteFunc(s.tried, func(other string) bool { return other == address })
	s.tried = append(others, address)
	if len(s.tried) > triedMax {
		popFirst(&s.tried)
	}
}

func isTLS(endpoint string) bool { return strings.HasPrefix(endpoint, "https://") }
