package ticketlock

import (
	"bytes"
	"crypto/rand"
	"io"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "ticketlock/v1"
)

const (
	// The maximum time until the first server responds.
	connectTimeout = 5 * time.Second
	// Without a server, a request with a wait timeout fails this long after its timeout. This is enough to try a second server.
	extraTime = 3 * time.Second
)

// eventReader is the state of the goroutine that reads the events of a request.
type eventReader struct {
	*Lock
	storeID []byte
	// The stream has ended without an error or a last event. Either another program has released the lock, or a proxy has ended
	// the stream. The next stream tells which.
	mayBeUnlocked bool
	// Closed when the latest callback has returned.
	calledBack chan struct{}
}

// follow reads the events of the request until it ends. After a lost connection, the same request continues.
func (l *Lock) follow() {
	reader := &eventReader{Lock: l}
	unavailableAt, giveUpAt := now()+earlier(connectTimeout, l.client.timeout), never
	if wait := l.request.WaitTimeout; wait != nil {
		giveUpAt = now() + earlier(wait.AsDuration(), never/2) + extraTime
	}
	for l.held.Err() == nil {
		retryAt := now() + retryPause
		hasEvents, err := reader.readStream()
		if isRefusedForNow(err) {
			l.backOff(err, giveUpAt-extraTime)
			unavailableAt = now() + l.client.timeout
			continue
		}
		if hasEvents {
			reader.mayBeUnlocked = err == io.EOF
			unavailableAt = now() + l.client.timeout
		}
		// A lock that is already held only depends on its renewals.
		if l.FencingToken() == 0 && (!isTransient(err) || now() > earlier(unavailableAt, giveUpAt)) {
			l.leave(fromGRPC(err))
		}
		pause(l.held, retryAt-now())
	}
}

// backOff waits until a refused request can be repeated. It ends the request if the wait for the lock would end before.
func (l *Lock) backOff(err error, waitEnd time.Duration) {
	// The random part keeps the clients from coming back together. Before Go 1.20, math/rand is the same in all processes. After an
	// error, only this part is missing.
	var random [1]byte
	_, _ = rand.Read(random[:])
	delay := retryDelay(err)
	delay += delay / 512 * time.Duration(random[0])
	if l.request.WaitTimeout != nil && l.FencingToken() == 0 {
		left := waitEnd - now() - delay
		if left <= 0 {
			l.leave(fromGRPC(err))
			return
		}
		l.request.WaitTimeout = durationpb.New(left)
	}
	pause(l.held, delay)
}

// readStream sends the request on a new stream, and handles its events. The error tells why the stream has ended.
func (r *eventReader) readStream() (hasEvents bool, err error) {
	stream, response, err := r.open()
	for ; err == nil; response, err = stream.Recv() {
		hasEvents = true
		if r.held.Err() == nil {
			r.onResponse(response)
		}
	}
	return hasEvents, err
}

func (r *eventReader) open() (stream pb.LockService_LockClient, first *pb.LockResponse, err error) {
	r.opening.Lock()
	defer r.opening.Unlock()
	if err = r.held.Err(); err != nil {
		return nil, nil, err
	}
	r.request.Attach.Number++
	if stream, err = r.client.server.Lock(r.running, r.request); err != nil {
		return nil, nil, err
	}
	if first, err = stream.Recv(); err == nil {
		r.isKnown.Store(true)
	} else if isRefusedForNow(err) {
		r.refusals++
	}
	return stream, first, err
}

func (r *eventReader) onResponse(response *pb.LockResponse) {
	if len(response.StoreId) > 0 {
		if r.FencingToken() != 0 && !bytes.Equal(r.storeID, response.StoreId) {
			r.end(r.lost("STORE_CHANGED", "is not in the store of the server"), nil)
		}
		r.storeID = response.StoreId
	}
	switch event := response.Event.(type) {
	case *pb.LockResponse_Queued:
		if onQueued := r.options.OnQueued; onQueued != nil {
			callBack(r, func(ahead uint64) {
				// After the wait, the position would only be confusing.
				if r.FencingToken() == 0 && r.held.Err() == nil {
					onQueued(ahead)
				}
			}, event.Queued.Position)
		}
	case *pb.LockResponse_Granted:
		if r.grant.CompareAndSwap(nil, event.Granted) {
			// From now on, a repeated request must not wait for another lock.
			r.request.Attach.Mode = pb.AttachMode_ATTACH_MODE_ONLY
			go r.keepLease()
		}
	case *pb.LockResponse_Contended:
		callBack(r, r.options.OnContended, event.Contended.Waiters)
	case *pb.LockResponse_RevokeRequested:
		asked := event.RevokeRequested
		callBack(r, r.options.OnReleaseRequested, ReleaseRequest{asked.By, asked.Reason, asked.TimeLeft.AsDuration()})
	case *pb.LockResponse_Lost:
		problem := "was lost"
		if event.Lost.By != "" {
			problem += ": " + event.Lost.By + ": " + event.Lost.Message
		}
		r.end(r.lost(withoutPrefix(event.Lost.Reason), problem), nil)
	case *pb.LockResponse_Refused:
		r.end(r.refusal(event.Refused), nil)
	}
}

func (r *eventReader) refusal(refused *pb.Refused) error {
	if r.FencingToken() != 0 && r.mayBeUnlocked {
		return r.lost("UNLOCKED", "was released by another program")
	} else if r.FencingToken() != 0 {
		return r.lost("EXPIRED", "has ended while the connection was lost")
	}
	text := "the lock " + r.Key() + " was not acquired"
	if holder := refused.Obstacle.GetHolder(); holder != nil {
		text += ", because " + holder.Owner + " holds it"
	} else if operator := refused.Obstacle.GetOperator(); operator != nil {
		text += ": " + operator.By + ": " + operator.Message
	}
	return &Error{Reason: withoutPrefix(refused.Reason), Message: text, kind: ErrNotAcquired}
}

// callBack runs a callback after the earlier ones. It can block without delaying the event of a loss.
func callBack[T any](r *eventReader, callback func(T), value T) {
	if callback == nil {
		return
	}
	previous, done := r.calledBack, make(chan struct{})
	r.calledBack = done
	go func() {
		defer close(done)
		if previous != nil {
			<-previous
		}
		callback(value)
	}()
}
