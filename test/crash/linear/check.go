package linear

import (
	"bytes"
	"errors"
	"fmt"
	"hash/maphash"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/keelson-io/keelson/test/conformance/history"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

var (
	// ErrIllegal means that no order of the requests explains their answers.
	ErrIllegal = errors.New("linear: the history is not linearizable")
	// ErrUndecided means that the search for a valid order of the requests timed out.
	ErrUndecided = errors.New("linear: the search for an order took too long")
)

// explainTimeout limits the search for the longest linearizable part of a history.
const explainTimeout = 10 * time.Second

// Verdict is the result of a check.
type Verdict struct {
	// Calls is the number of checked operations. One request can become two operations, or none.
	Calls int
	// Open is the number of unanswered requests that may have created a revision.
	Open int
	// Took is how long the search took.
	Took time.Duration
	// Page is an HTML page that shows the requests near the point where the check failed. It is nil after a success.
	Page []byte
}

// Check checks that the history is linearizable. The events must cover every change, from the first revision until after the
// last request. Check returns ErrIllegal, ErrUndecided, or another error if the events are inconsistent.
func Check(ops []*history.Op, events []*mvccpb.Event, timeout time.Duration) (*Verdict, error) {
	shown, err := history.NewModel(events)
	if err != nil {
		return nil, err
	}
	j := &judge{shown: shown, seed: maphash.MakeSeed()}
	calls := j.prepare(ops)
	v := &Verdict{Calls: len(calls)}
	for _, c := range calls {
		if c.Input.(*call).kind == shownLater {
			v.Open++
		}
	}
	began := time.Now()
	result := porcupine.CheckOperationsTimeout(j.model(initial()), calls, timeout)
	v.Took = time.Since(began)
	switch result {
	case porcupine.Ok:
		return v, nil
	case porcupine.Unknown:
		err = fmt.Errorf("%w: %v for %d requests", ErrUndecided, v.Took, len(calls))
	default:
		err = ErrIllegal
	}
	return v, errors.Join(err, j.explain(calls, v))
}

func (j *judge) model(from *state) porcupine.Model {
	return porcupine.Model{
		Init: func() any { return from },
		Step: func(s, input, _ any) (bool, any) {
			next := j.step(s.(*state), input.(*call))
			return next != nil, next
		},
		Equal:             func(a, b any) bool { return a.(*state).equal(b.(*state)) },
		Hash:              func(s any) uint64 { return s.(*state).path ^ s.(*state).rest },
		DescribeOperation: func(input, _ any) string { return input.(*call).String() },
		DescribeState:     func(s any) string { return s.(*state).String() },
	}
}

// prepare converts the recorded requests to porcupine operations. One request can become two operations, or none.
func (j *judge) prepare(ops []*history.Op) []porcupine.Operation {
	var end time.Duration
	claimed := map[int64]bool{}
	for _, op := range ops {
		end = max(end, op.Begin, op.End)
		if op.Response != nil && history.Changed(op.Response) {
			claimed[op.Revision()] = true
		}
	}
	var unclaimed []int64
	for rev := int64(2); rev <= j.shown.Last(); rev++ {
		if !claimed[rev] {
			unclaimed = append(unclaimed, rev)
		}
	}
	var calls []porcupine.Operation
	add := func(c *call, begin, end time.Duration) {
		calls = append(calls, porcupine.Operation{ClientId: c.op.Client, Input: c, Call: int64(begin), Return: int64(end)})
	}
	for _, op := range ops {
		var leaseOrCompaction bool
		switch op.Request.(type) {
		case *pb.LeaseGrantRequest, *pb.LeaseRevokeRequest, *pb.CompactionRequest:
			leaseOrCompaction = true
		}
		switch {
		case op.Serializable():
		case op.Unknown:
			if leaseOrCompaction {
				add(&call{op: op, kind: announced}, op.Begin, op.Begin)
			}
			if makes := j.couldMake(op, unclaimed); len(makes) > 0 {
				add(&call{op: op, kind: shownLater, makes: makes}, op.Begin, end+1)
			}
		case op.Err != nil:
			add(&call{op: op, kind: answered}, op.Begin, op.End)
		default:
			add(&call{op: op, kind: answered, answer: history.WithoutHeaders(op.Response)}, op.Begin, op.End)
			if leaseOrCompaction {
				add(&call{op: op, kind: observed}, op.Begin, op.End)
			}
		}
	}
	return calls
}

// couldMake returns the revisions that the unanswered request op may have created.
// It chooses from the slice "unclaimed", which lists the revisions that no answered write has created.
func (j *judge) couldMake(op *history.Op, unclaimed []int64) []int64 {
	var makes []int64
	for _, rev := range unclaimed {
		o := history.Execute(j.shown.State(rev-1), op.Request, rev, j.shown.State)
		if len(o.Events) > 0 && j.isShown(rev, o.Events) {
			makes = append(makes, rev)
		}
	}
	return makes
}

// around is how many requests Verdict.Page shows before and after the failure.
const around = 150

// explain finds the longest linearizable sequence of requests and sets v.Page.
// The returned error describes the requests that cannot follow that sequence.
func (j *judge) explain(calls []porcupine.Operation, v *Verdict) error {
	_, info := porcupine.CheckOperationsVerbose(j.model(initial()), calls, explainTimeout)
	var longest []int
	for _, order := range info.PartialLinearizations()[0] {
		if len(order) > len(longest) {
			longest = order
		}
	}
	states := []*state{initial()}
	done := map[int]bool{}
	for _, i := range longest {
		states = append(states, j.step(states[len(states)-1], calls[i].Input.(*call)))
		done[i] = true
	}
	// Visualize only a window around the failure, so that the page stays readable.
	from := max(0, len(longest)-around)
	var left, window []porcupine.Operation
	for _, i := range longest[from:] {
		window = append(window, calls[i])
	}
	for i, c := range calls {
		if !done[i] {
			left = append(left, c)
		}
	}
	slices.SortStableFunc(left, func(a, b porcupine.Operation) int { return int(a.Return - b.Return) })
	window = append(window, left[:min(len(left), around)]...)
	model := j.model(states[from])
	_, info = porcupine.CheckOperationsVerbose(model, window, explainTimeout)
	var page bytes.Buffer
	if err := porcupine.Visualize(model, info, &page); err != nil {
		return err
	}
	v.Page = page.Bytes()
	return j.stuck(states[len(states)-1], left)
}

// stuck describes the last valid state and the requests that could not follow it.
func (j *judge) stuck(s *state, left []porcupine.Operation) error {
	var text strings.Builder
	fmt.Fprintf(&text, "%d requests have no place after the state %v", len(left), s)
	if next := s.rev + 1; next <= j.shown.Last() {
		fmt.Fprintf(&text, "\nthe next revision is %v", j.shown.Events(next))
	}
	for _, c := range left[:min(len(left), 8)] {
		if c.Call <= left[0].Return {
			fmt.Fprintf(&text, "\n%v", c.Input)
		}
	}
	return errors.New(text.String())
}

func (c *call) String() string {
	switch c.kind {
	case observed:
		return fmt.Sprintf("the header's revision of: %v", c.op)
	case announced:
		return fmt.Sprintf("perhaps done from here on: %v", c.op)
	case shownLater:
		return fmt.Sprintf("perhaps the maker of %v: %v", c.makes, c.op)
	}
	return c.op.String()
}
