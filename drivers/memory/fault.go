package memory

import "context"

// Op names the method of Log that a fault applies to.
type Op int

// The methods that can be made to fail.
const (
	OpAppend Op = iota
	OpReadIndex
	OpScan
	OpFollow
	OpValues
	OpScrub
	OpHold
	OpAnnounce
)

// Fault changes the behaviour of one call. All fields are optional. They take effect in the order in which they are declared.
type Fault struct {
	// Entered is closed when the call begins.
	Entered chan<- struct{}
	// If Hold is set, the call blocks until this channel is closed. If the context ends first, the call fails without effect.
	Hold <-chan struct{}
	// The function Before runs just before the call does its work. For example, it can append another batch to cause a conflict.
	Before func()
	// If Apply is set, the call does its work and still returns Err. With ErrUncertain, this simulates a lost response.
	// Apply is ignored if Err is nil. Do not set it for OpFollow, OpValues, OpHold or OpAnnounce, which do not support it.
	Apply bool
	// Late delays an append until the next ReadIndex, like a COMMIT that arrives after the connection broke. The delayed append may
	// get a conflict. Set Err to ErrUncertain, and do not set Apply.
	Late bool
	// Err replaces the call's result. For Append, Err must be an error of package drivers.
	Err error
}

// Inject queues a fault for a method. Each call of the method consumes one fault.
func (l *Log) Inject(op Op, f Fault) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.faults == nil {
		l.faults = make(map[Op][]Fault)
	}
	l.faults[op] = append(l.faults[op], f)
}

// Pending returns the number of faults that are queued for the method.
func (l *Log) Pending(op Op) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.faults[op])
}

func (l *Log) takeFault(op Op) Fault {
	l.mu.Lock()
	defer l.mu.Unlock()
	queue := l.faults[op]
	if len(queue) == 0 {
		return Fault{}
	}
	l.faults[op] = queue[1:]
	return queue[0]
}

// applyFault dequeues the next fault for op, and handles Entered, Hold and Before. It returns the fault's Err unless Apply is set.
func (l *Log) applyFault(ctx context.Context, op Op) (Fault, error) {
	f := l.takeFault(op)
	if f.Entered != nil {
		close(f.Entered)
	}
	if f.Hold != nil {
		select {
		case <-f.Hold:
		case <-ctx.Done():
			return f, ctx.Err()
		case <-l.closed:
		}
	}
	if f.Before != nil {
		f.Before()
	}
	if err := l.usable(ctx); err != nil {
		return f, err
	}
	if f.Err != nil && !f.Apply {
		return f, f.Err
	}
	return f, nil
}
