package ticketlock

import (
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "ticketlock/v1"
)

// ClientOptions are the settings of a client. All fields are optional.
type ClientOptions struct {
	// Endpoints are the servers, such as "http://a:8476,http://b:8476". Default: TICKETLOCK_ENDPOINT, or http://127.0.0.1:8476.
	Endpoints string
	// Owner is the name that other users see. Default: host and process id.
	Owner string
	// Token identifies this client, if the server requires that. Default: TICKETLOCK_TOKEN.
	Token string `json:"-"`
	// TokenFile contains the token, and can be replaced while the client runs. Default: TICKETLOCK_TOKEN_FILE.
	TokenFile string
	// CA is a PEM file with the authorities to trust. Default: TICKETLOCK_CA, or those of the operating system.
	CA string
	// Cert and CertKey are PEM files for servers that require a certificate. Default: TICKETLOCK_CERT and TICKETLOCK_CERT_KEY.
	Cert, CertKey string
	// Timeout is the time without any server after which a call fails with ErrUnavailable. A new request for a lock fails after
	// at most 5 s. Default: 30 s.
	Timeout time.Duration
}

// Format prints the options without the credentials.
func (o ClientOptions) Format(state fmt.State, _ rune) {
	fmt.Fprintf(state, "{Endpoints:%s Owner:%s Timeout:%s}", o.Endpoints, o.Owner, o.Timeout)
}

// LockOptions are the options of a request. All fields are optional. Callbacks run in another goroutine, one after the other.
type LockOptions struct {
	// WaitTimeout limits the time in the queue. Default: until the context ends.
	WaitTimeout time.Duration
	// Newest lets a newer request with this option replace this one while it waits.
	Newest bool
	// TTL is the length of the lease. If this process dies or becomes unreachable, the lock ends after at most this time. Default: 30 s.
	TTL time.Duration
	// NoAutoRenew lets the lock end with its lease unless the application calls Extend.
	NoAutoRenew bool
	// Shared lets other shared requests hold the key at the same time.
	Shared bool
	// Capacity makes the key a semaphore with this number of permits. Permits is the part to take, by default 1.
	Permits, Capacity uint32
	// MinHold is the time for which the lock blocks others, even if it is released earlier.
	MinHold time.Duration
	// MaxHold is the time after which the lock is lost, even if it is renewed.
	MaxHold time.Duration
	// LockDelay is the time for which a lost lock still blocks others.
	LockDelay time.Duration
	// Metadata is information for everybody who can see the lock.
	Metadata map[string]string
	// OnQueued is called with the number of requests ahead, whenever it changes.
	OnQueued func(ahead uint64)
	// OnContended is called with the number of waiters while the lock is held.
	OnContended func(waiters uint64)
	// OnReleaseRequested is called if an operator asks for the lock.
	OnReleaseRequested func(ReleaseRequest)
}

// ReleaseRequest means that an operator asks for a lock. It is revoked unless it is released within the time.
type ReleaseRequest struct {
	By, Message string
	Within      time.Duration
}

func (o *LockOptions) request(key, owner string) (*pb.LockRequest, error) {
	request := &pb.LockRequest{
		Key:          key,
		Owner:        owner,
		RequestId:    make([]byte, 16),
		Attach:       &pb.Attach{},
		OnDisconnect: pb.OnDisconnect_ON_DISCONNECT_GRACE,
		ClientRenews: true,
		Permits:      o.Permits,
		Capacity:     o.Capacity,
		Ttl:          optional(o.TTL),
		WaitTimeout:  optional(o.WaitTimeout),
		MinHold:      optional(o.MinHold),
		MaxHold:      optional(o.MaxHold),
		LockDelay:    optional(o.LockDelay),
		Newest:       o.Newest,
		Metadata:     map[string]string{},
		Events:       &pb.EventOptions{QueueUpdates: o.OnQueued != nil, Contended: o.OnContended != nil},
	}
	for name, value := range o.Metadata {
		request.Metadata[name] = value
	}
	switch hasPermits := o.Permits != 0 || o.Capacity != 0; {
	case o.Shared && hasPermits:
		return nil, errors.New("Shared: a shared lock has no permits; remove Shared, or Permits and Capacity")
	case o.Shared:
		request.Mode = pb.LockMode_LOCK_MODE_SHARED
	case hasPermits:
		request.Mode = pb.LockMode_LOCK_MODE_PERMITS
		if o.Permits == 0 {
			request.Permits = 1
		}
	}
	_, err := rand.Read(request.RequestId)
	return request, err
}

func optional(duration time.Duration) *durationpb.Duration {
	if duration == 0 {
		return nil
	}
	return durationpb.New(duration)
}
