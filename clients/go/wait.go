package ticketlock

import (
	"time"

	pb "ticketlock/v1"
)

// WaitStatus describes a request that waits in the queue.
type WaitStatus struct {
	// Ahead is the number of requests before this one.
	Ahead uint64
	// Freeze is set while a freeze keeps the request waiting.
	Freeze *Freeze
	// Promotion is the latest one in the queue since the request has joined it, or nil.
	Promotion *Promotion
}

// Freeze means that an operator has stopped all grants for a key.
type Freeze struct {
	By, Reason string
	// Until is the end, according to the clock of the server.
	Until time.Time
}

// Promotion means that an operator has moved a request to the front of the queue, and past all freezes.
type Promotion struct {
	By, Reason string
	// Owner is the owner of the promoted request. It is empty if this client may not inspect the key.
	Owner string
	// IsOwn is true if the promoted request is the one that gets this status.
	IsOwn bool
}

func newWaitStatus(queued *pb.Queued, details *pb.WaitDetails) WaitStatus {
	status := WaitStatus{Ahead: queued.Position}
	if freeze := details.GetFreeze(); freeze != nil {
		status.Freeze = &Freeze{By: freeze.By, Reason: freeze.Reason, Until: freeze.Until.AsTime()}
	}
	if promotion := details.GetPromotion(); promotion != nil {
		status.Promotion = &Promotion{By: promotion.By, Reason: promotion.Reason, Owner: promotion.Owner, IsOwn: promotion.Ticket == queued.Ticket}
	}
	return status
}
