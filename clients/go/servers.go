package ticketlock

import (
	"sort"
	"strings"
	"time"
)

const (
	// The address that a standby names may be unreachable from here. After a failure, it is ignored for this time.
	ignoreTime = 5 * time.Second
	// The addresses of a name can change all the time.
	triedMax = 256
)

// servers chooses the endpoint and the address for each attempt to connect. All endpoints have the same store, and one is active. An
// address can be a load balancer, so a new connection to the same address can reach another server.
type servers struct {
	settings  *settings
	endpoints []string
	index     int
	// The active server according to a standby, and the last one that has failed.
	advertised, ignored string
	ignoredUntil        time.Duration
	// The index of the standby that has named the advertised server.
	referrer int
	// An attempt has used TLS.
	usedTLS bool
	// The IP addresses that have been tried, the latest one last.
	tried []string
	// The next attempt begins with the latest address.
	kept bool
}

func newServers(settings *settings, endpoints []string) *servers {
	return &servers{settings: settings, endpoints: endpoints}
}

// next returns the endpoint for a new attempt.
func (s *servers) next() string {
	endpoint := s.advertised
	if endpoint == "" {
		endpoint = s.endpoints[s.index]
	}
	s.usedTLS = s.usedTLS || isTLS(endpoint)
	return endpoint
}

// keep lets the next attempt go to the same server.
func (s *servers) keep() { s.kept = true }

// skip leaves an endpoint without blaming it, so the next referral to it is followed.
func (s *servers) skip() {
	s.kept = false
	if s.advertised == "" {
		s.index = (s.index + 1) % len(s.endpoints)
	}
	s.advertised = ""
}

// onTimeout returns to the standby that has named a silent server. It is about to take over, and the next endpoint may be the silent
// server again, even if its name differs.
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

// exposesHeaders returns true if a referral would take the headers of the program, which can be secret, from TLS to a plain connection.
func (s *servers) exposesHeaders(from, to string) bool {
	authority := strings.TrimPrefix(to, "http://")
	return s.settings.hasHeaders && isTLS(from) && !isTLS(to) && !isLoopback(authority)
}

// sort puts the addresses last that have been tried last, because a server that hangs still accepts connections.
// After a call of keep, the latest address comes first instead.
func (s *servers) sort(addresses []string) {
	ranks := map[string]int{}
	for i, address := range s.tried {
		ranks[address] = i + 1
		if s.kept && i == len(s.tried)-1 {
			ranks[address] = -1
		}
	}
	sort.SliceStable(addresses, func(i, j int) bool { return ranks[addresses[i]] < ranks[addresses[j]] })
}

func (s *servers) onAttempt(address string) {
	others := s.tried[:0]
	for _, other := range s.tried {
		if other != address {
			others = append(others, other)
		}
	}
	s.tried = append(others, address)
	if len(s.tried) > triedMax {
		popFirst(&s.tried)
	}
}

func isTLS(endpoint string) bool { return strings.HasPrefix(endpoint, "https://") }
