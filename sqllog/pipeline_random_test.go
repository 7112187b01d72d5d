package sqllog

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func randomDelay(r *rand.Rand, limit time.Duration) time.Duration {
	return time.Duration(r.Int64N(int64(limit)))
}

// carry takes the submitted batches to the log in their order, with random delays and faults.
func (s farServer) carry(ctx context.Context, r *rand.Rand) {
	for {
		select {
		case <-ctx.Done():
			return
		case b := <-s.far.sent:
			time.Sleep(randomDelay(r, 2*time.Millisecond))
			err := drivers.ErrUncertain
			switch r.IntN(30) {
			case 0: // the batch is lost
			case 1:
				_ = b.arrive() // the answer is lost
			case 2:
				err = drivers.ErrNoSpace
			default:
				err = b.arrive()
			}
			if err != nil && r.IntN(8) == 0 {
				s.log.Inject(memory.OpReadIndex, memory.Fault{Err: drivers.ErrNoQuorum})
			}
			time.AfterFunc(randomDelay(r, 10*time.Millisecond), func() { b.outcome <- err })
		}
	}
}

// swap is a transaction that reads the key "k", and then puts a unique value.
type swap struct {
	value    string
	expected string // if set, the put depends on a compare with this value
	oldest   int64  // the highest revision that any server had published before the call
	response *pb.TxnResponse
	err      error
}

// run returns the key's value afterwards, or "" after an error.
func (w *swap) run(s farServer) string {
	txn := create("k", w.value)
	txn.Success = slices.Concat(txn.Failure, txn.Success)
	txn.Compare = nil
	if w.expected != "" {
		txn.Compare = []*pb.Compare{valueIs("k", w.expected)}
	}
	response, err := s.do(txn)
	if w.err = err; err != nil {
		return ""
	}
	if w.response = response.(*pb.TxnResponse); w.response.Succeeded {
		return w.value
	}
	return string(w.response.Responses[0].GetResponseRange().Kvs[0].Value)
}

// check compares the result with the key's values, which are indexed by revision.
func (w *swap) check(history []string) error {
	at := slices.Index(history, w.value)
	written := at >= 0
	switch {
	case written && slices.Contains(history[at+1:], w.value):
		return errors.New("it was done twice")
	case errors.Is(w.err, drivers.ErrUncertain):
		return nil
	case w.err != nil && !errors.Is(w.err, drivers.ErrNoQuorum):
		return errors.New("no fault explains the error")
	case written != w.response.GetSucceeded():
		return fmt.Errorf("the value is in the log: %v", written)
	case w.err != nil:
		return nil
	}
	kv := w.response.Responses[0].GetResponseRange().Kvs[0]
	read, value := int(kv.ModRevision), string(kv.Value)
	switch {
	case read >= len(history) || history[read] != value:
		return errors.New("it has read a value that is not in the log")
	case kv.ModRevision < w.oldest, written && at != read+1:
		return errors.New("it has read a stale value")
	case written != (w.expected == "" || w.expected == value):
		return errors.New("the compare is wrong")
	}
	return nil
}

// Clients of two servers change one key. The log must explain each result. The seed fixes the faults and the delays, but not
// the order of goroutines.
func TestFlightsWithRandomFaults(t *testing.T) {
	seed := testseed.For(t)
	simtime.Test(t, func(t *testing.T) {
		const clients, calls = 6, 500
		var overlapped atomic.Int64
		count := on(Appended, func(u Update) { overlapped.Add(int64(u.InFlight)) })
		mem := memory.NewDatabase()
		servers := []farServer{startFar(t, mem, count), startFar(t, mem, withoutCache)}
		servers[0].fly(put("k", "first")).complete()
		servers[1].beginGet("k").wantFound("first")
		for i, s := range servers {
			go s.carry(t.Context(), rand.New(rand.NewPCG(seed, uint64(clients+i))))
		}
		swaps := make([]swap, clients*calls)
		var running sync.WaitGroup
		for client := range clients {
			running.Go(func() {
				r, last := rand.New(rand.NewPCG(seed, uint64(client))), ""
				for i := client; i < len(swaps); i += clients {
					time.Sleep(randomDelay(r, 10*time.Millisecond))
					swaps[i] = swap{value: fmt.Sprint(i), oldest: max(servers[0].Index().Rev, servers[1].Index().Rev)}
					if r.IntN(2) == 0 {
						swaps[i].expected = last
					}
					s := servers[0]
					if r.IntN(20) == 0 { // rarely, or both servers would only take turns
						s = servers[1]
					}
					last = swaps[i].run(s)
				}
			})
		}
		running.Wait()
		for _, s := range servers {
			for s.log.Pending(memory.OpReadIndex) > 0 {
				_, _ = s.log.ReadIndex(t.Context()) // uses up a fault
			}
			s.checkSame(start(t, mem))
			s.checkPublished()
		}
		checkLog(t, mem)
		history := append([]string{"", ""}, servers[0].writtenValues()...) // the first write has revision 2
		for _, w := range swaps {
			if err := w.check(history); err != nil {
				t.Fatalf("swap of %q for %q returned %v, %v: %v", w.expected, w.value, w.response, w.err, err)
			}
		}
		if overlapped.Load() == 0 {
			t.Error("no batches have overlapped")
		}
	})
}
