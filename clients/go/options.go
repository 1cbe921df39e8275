package ticketlock

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"time"
	"unicode/utf8"

	pb "ticketlock/v1"
)

// ClientOptions configures a [Client]. All fields are optional.
//
// TICKETLOCK_INVITATION supplies the endpoints, access token and CAs that no field or other variable sets. It is ignored unless it lists all
// your endpoints.
//
// To connect through an HTTP proxy, set an environment variable. The client uses the first one that is set:
//
//   - HTTPS_PROXY, then https_proxy. If this proxy fails, the connection attempt fails.
//   - grpc_proxy, then http_proxy. If this proxy fails or takes more than 1 s, the client also tries a direct connection.
//
// Loopback addresses always bypass the proxy. To bypass it for other servers, list them in NO_PROXY, separated by commas. If several bypass
// variables are set, the client uses the first in this order:
//
//   - With HTTPS_PROXY or https_proxy: NO_PROXY, no_proxy, no_grpc_proxy.
//   - With grpc_proxy or http_proxy: no_grpc_proxy, no_proxy, NO_PROXY.
//
// With HTTPS_PROXY or https_proxy, prefer bypass entries that net/http also understands: it ignores no_grpc_proxy and space-separated
// lists, for example. If net/http and this client disagree on whether a server is listed, the client tries both the proxy and a direct
// connection.
type ClientOptions struct {
	// Endpoints is a comma-separated list of server URLs, such as "http://a:8476,http://b:8476". Default: TICKETLOCK_ENDPOINT, or else
	// those of the invitation. Without either, the client uses http://127.0.0.1:8476, or [NewClient] fails if `ticketlock join` has set up
	// this machine for another server.
	//
	// Each URL needs a port. Use https to connect over TLS. For automatic failover, list the active server and its standbys: the client
	// finds the active one and reconnects after a failure. All listed servers must share one store, or two clients could hold the same key.
	Endpoints string
	// Owner is the name that other users see on this client's locks. Default: the hostname and process ID.
	Owner string
	// Token is the access token, if the server requires authentication. Default: TICKETLOCK_TOKEN.
	Token string `json:"-"`
	// TokenFile is the path to a file that contains the access token. You can rotate it while the client runs. Default:
	// TICKETLOCK_TOKEN_FILE.
	TokenFile string
	// CA is the path to a PEM file with the CA certificates used to verify the server. Default: TICKETLOCK_CA, or else the system CAs.
	//
	// You can rotate this file, Cert and CertKey while the client runs, because it reads them for each new connection. Changing the system
	// CAs or SSL_CERT_FILE requires an application restart.
	CA string
	// Cert and CertKey are the paths to PEM files with the client certificate and its private key, for mutual TLS. Default: TICKETLOCK_CERT
	// and TICKETLOCK_CERT_KEY.
	Cert, CertKey string
	// Timeout is how long a call keeps retrying while no server is reachable. The call then fails with ErrUnavailable. Default: 30 s. To
	// limit the wait for a contended lock, use LockOptions.WaitTimeout instead.
	//
	// A new lock request fails fast: until a server first responds to it, the timeout is capped at 5 s. Time during which your process is
	// paused does not count.
	//
	// Without a cached address, slow DNS resolution can raise that cap to 12 s, even if LockOptions.WaitTimeout is shorter. The request
	// then fails with an ErrUnavailable that identifies the DNS query. A shorter Timeout or context deadline still applies. If the deadline
	// expires, the call returns ctx.Err() unwrapped and logs the pending query.
	Timeout time.Duration
	// FollowPartitions routes requests to the right server when the keyspace is split across servers. Without it, a request fails with
	// reason WRONG_PARTITION if another server owns the key. With it, the client retries on that server and remembers the route. It never
	// follows a route from TLS to plaintext.
	FollowPartitions bool
	// Hooks lets you supply the access token, the TLS configuration and additional headers from code, for example from a secret manager.
	// It also has the observer, for traces and metrics.
	Hooks *Hooks `json:"-"`
}

// Format implements [fmt.Formatter]. It prints only Endpoints, Owner and Timeout, so logging the options does not reveal the access token.
func (o ClientOptions) Format(state fmt.State, _ rune) {
	fmt.Fprintf(state, "{Endpoints:%s Owner:%s Timeout:%s}", o.Endpoints, o.Owner, o.Timeout)
}

// LockOptions configures a lock request. All fields are optional. The On* callbacks run sequentially in a separate goroutine.
type LockOptions struct {
	// WaitTimeout is the maximum time to wait in the queue. The request then fails with ErrNotAcquired, in an error that names the
	// holder (see Error.Holder). Default: until the context is done.
	WaitTimeout time.Duration
	// Newest drops this request from the queue when a later request for the key also sets Newest. The dropped request fails with reason
	// REPLACED. Use it when only the latest request matters, as with deployments. It does not affect a lock that is already granted.
	Newest bool
	// Once keeps a job from running again after it has succeeded. Set it to an ID of 1 to 128 bytes, such as the date of a daily backup.
	// Nil disables the option, and an empty ID is an error.
	//
	// After a holder of the key reports success with this ID, new and waiting requests with the same ID fail with ErrAlreadyDone. To report
	// success, return nil from the Client.WithLock callback before its context is cancelled, or call Lock.UnlockWithOutcome.
	Once *string
	// Sequence keeps an older deployment from overwriting a newer one. Set it to an increasing number, such as the build number (0 to
	// 2^53 - 1). It implies Newest.
	//
	// The request fails with reason REPLACED if a request for the key with a higher number is waiting, holds the lock or has reported
	// success. A higher number that has failed does not block it. To report success, return nil from the Client.WithLock callback, or call
	// Lock.UnlockWithOutcome.
	Sequence *uint64
	// RecordRun records whether the code under this lock succeeded or failed, so that you can look it up with "ticketlock history". These
	// records have their own retention limit, so ordinary locks cannot evict them. Once and Sequence enable it automatically.
	RecordRun bool
	// TTL is the lease duration. If this process crashes or becomes unreachable, the lock expires within this time. Default: 30 s.
	TTL time.Duration
	// NoAutoRenew disables automatic renewal, so the lock expires with its lease unless you call Lock.Extend.
	NoAutoRenew bool
	// Reentrant lets nested code lock a key that its caller already holds through the same client. Pass the outer Lock.Context, or a
	// context derived from it, to the nested request. Both locks then share one fencing token and lease, and the key is released when both
	// are unlocked.
	//
	// Without this option, the nested request waits for the outer lock, and the client logs a warning.
	//
	// A Shared request can re-enter an exclusive lock. The key then stays exclusive until the last unlock.
	Reentrant bool
	// Shared requests a read lock, which other shared requests can hold at the same time.
	Shared bool
	// Permits and Capacity limit concurrency by making the key a semaphore. Capacity is the total number of permits, and Permits is how
	// many this request takes (default 1). For example, Capacity: 3 allows three holders at once.
	//
	// A request fails with reason CAPACITY_MISMATCH if current holders or waiters use another capacity, as can happen in a rolling deploy.
	//
	// If the key is a pool (a semaphore with named permits, defined on the server), set only Permits. Lock.Members returns the names of the
	// permits you got.
	Permits, Capacity uint32
	// PoolMember reserves one resource from a pool, such as one of several staging environments. Lock.Member tells you which one you got.
	// Define the pool for this key first, with "ticketlock pool set", or the request fails with reason INVALID_PERMITS. This is equivalent
	// to Permits: 1 without a Capacity.
	PoolMember bool
	// MinHold keeps other requests blocked for at least this long after the grant, even if the lock is released earlier.
	MinHold time.Duration
	// MaxHold limits how long the lock can be held. After this time it is lost, regardless of renewals. A callback is cancelled
	// earlier by one sixth of MaxHold, at most 5 s, and then counts as interrupted.
	MaxHold time.Duration
	// LockDelay keeps other requests blocked for this long after the lock is lost, which gives the former holder time to stop.
	LockDelay time.Duration
	// Metadata holds key-value pairs visible to anyone who can inspect the lock.
	Metadata map[string]string
	// OnQueued is called with the number of requests ahead in the queue, whenever it changes. The same number can be reported again when an
	// operator pauses grants or reorders the queue.
	OnQueued func(ahead uint64)
	// OnWait is called with status updates while the request waits, so that you can show why it is waiting. It reports the queue position,
	// and whether an operator has paused grants or moved a request to the front.
	OnWait func(WaitStatus)
	// OnContended tells you that others are waiting for the lock you hold, so that you can release it early. It is called with the number
	// of waiters when they start waiting, and then at most once a second.
	OnContended func(waiters uint64)
	// OnReleaseRequested is called when an operator asks you to release the lock with "ticketlock revoke". Unlock before
	// ReleaseRequest.Within elapses, or you lose the lock. A callback is cancelled when one sixth of that time is left, at most 5 s.
	OnReleaseRequested func(ReleaseRequest)
}

// ReleaseRequest is an operator's request that the holder release its lock. The lock is revoked if it is still held once Within has
// elapsed.
type ReleaseRequest struct {
	By, Message string
	Within      time.Duration
}

// complete validates Timeout and Owner, and fills in their defaults. newSettings handles the connection options.
func (o *ClientOptions) complete() error {
	if o.Timeout < 0 {
		return fmt.Errorf("Timeout: expected a positive duration or 0 for the default, got %s", o.Timeout)
	} else if o.Timeout == 0 {
		o.Timeout = 30 * time.Second
	}
	if o.Owner == "" {
		host, _ := os.Hostname()
		o.Owner = fmt.Sprintf("%s/%d", strings.ToValidUTF8(host, "?"), os.Getpid())
	}
	return checkText("owner", "Owner", o.Owner)
}

// complete validates the keys and options, fills in defaults, and copies values that the caller could modify later. Range checks are left
// to the server, because they depend on its limits.
func (o *LockOptions) complete(keys ...string) error {
	for _, key := range keys {
		if err := checkKey(key); err != nil {
			return err
		}
	}
	for _, duration := range [...]struct {
		field, option string
		value         time.Duration
	}{
		{"wait_timeout", "WaitTimeout", o.WaitTimeout},
		{"ttl", "TTL", o.TTL},
		{"min_hold", "MinHold", o.MinHold},
		{"max_hold", "MaxHold", o.MaxHold},
		{"lock_delay", "LockDelay", o.LockDelay},
	} {
		if duration.value < 0 {
			problem := "expected a positive duration or 0 for the default, got " + duration.value.String()
			return invalid(duration.field, duration.option, problem)
		}
	}
	if o.MaxHold == never {
		o.MaxHold = 0
	}
	if o.PoolMember {
		if o.Shared || o.Permits > 1 || o.Capacity != 0 || o.dependsOnRuns() {
			return invalid("permits", "PoolMember", "cannot be combined with Shared, Permits, Capacity, Once or Sequence; remove those options")
		}
		o.Permits = 1
	}
	if o.Shared && (o.Permits != 0 || o.Capacity != 0) {
		return errors.New("Shared cannot be combined with Permits or Capacity; remove either Shared or the semaphore options")
	} else if o.Capacity != 0 && o.Permits == 0 {
		o.Permits = 1
	}
	if err := o.completeJob(); err != nil {
		return err
	}
	return o.copyMetadata()
}

func (o *LockOptions) copyMetadata() error {
	given := o.Metadata
	o.Metadata = nil
	if len(given) > 0 {
		o.Metadata = make(map[string]string, len(given))
	}
	for name, value := range given {
		if !utf8.ValidString(name) || !utf8.ValidString(value) {
			return invalid("metadata", "Metadata", fmt.Sprintf("entry %q is not valid UTF-8", name))
		}
		o.Metadata[name] = value
	}
	return nil
}

func (o *LockOptions) mode() pb.LockMode {
	if o.Shared {
		return pb.LockMode_LOCK_MODE_SHARED
	} else if o.Permits != 0 {
		return pb.LockMode_LOCK_MODE_PERMITS
	}
	return pb.LockMode_LOCK_MODE_UNSPECIFIED
}

func checkKey(key string) error { return checkText("key", "key", key) }

// checkText rejects invalid UTF-8 up front, because it would make the whole batch fail to encode.
func checkText(field, option, text string) error {
	if !utf8.ValidString(text) {
		return invalid(field, option, fmt.Sprintf("%q is not valid UTF-8", text))
	}
	return nil
}
