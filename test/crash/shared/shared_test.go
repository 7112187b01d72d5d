package shared

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/conformance/history"
	"github.com/keelson-io/keelson/test/crash/linear"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

var (
	rounds    = flag.Int("rounds", 9, "rounds of a history of two servers, each with a fault; three servers, and etcd, get half of it")
	histories = flag.Int("histories", 1, "histories of each deployment, each on an empty database")
	seed      = flag.Uint64("seed", testseed.Value(), "seed of everything random")
)

// minAnswers is the required number of answered requests per round.
const minAnswers = 100

// checkTimeout limits the linearizability check.
const checkTimeout = time.Minute

// TestShared injects faults into Keelson servers and their shared Postgres database.
func TestShared(t *testing.T) {
	faults := append(serverFaults(), databaseFaults()...)
	s := *seed
	rand.New(rand.NewPCG(s, 1)).Shuffle(len(faults), func(i, j int) { faults[i], faults[j] = faults[j], faults[i] })
	for i := range *histories {
		s := s + uint64(i)
		t.Run(fmt.Sprintf("two/%d", i), func(t *testing.T) { run(t, onPostgres(t, 2), s, next(&faults, *rounds)) })
		t.Run(fmt.Sprintf("three/%d", i), func(t *testing.T) { run(t, onPostgres(t, 3), s, next(&faults, (*rounds+1)/2)) })
	}
}

// TestEtcdCluster validates the checkers by running them against etcd. No target of make depends on its result, because it sometimes fails:
// after a watcher switches servers, etcd can send a progress notification ahead of a pending event.
func TestEtcdCluster(t *testing.T) {
	faults := serverFaults()
	run(t, cluster(t, 3), *seed, next(&faults, (*rounds+1)/2))
}

// next returns the first n faults and moves them to the end of the list.
func next(faults *[]fault, n int) []fault {
	var taken []fault
	for range n {
		f := (*faults)[0]
		taken, *faults = append(taken, f), append((*faults)[1:], f)
	}
	return taken
}

// TestStaleReads tests the checkers. It makes all reads on an etcd cluster serializable, and the checkers must detect the stale results.
func TestStaleReads(t *testing.T) {
	d := newDrill(t, cluster(t, 3), *seed)
	d.pause = time.Millisecond
	d.wrap = func(c grpc.ClientConnInterface) grpc.ClientConnInterface { return stale{c} }
	d.record([]fault{{"nothing", func(context.Context, *drill) error { time.Sleep(3 * time.Second); return nil }}})
	inOrder, inAny := d.judge()
	if inOrder == nil || !errors.Is(inAny, linear.ErrIllegal) || d.verdict.Page == nil {
		t.Errorf("check in revision order: %v, want an error; linearizability check: %v, want ErrIllegal with a page", inOrder, inAny)
	}
}

// stale makes all reads serializable.
type stale struct{ grpc.ClientConnInterface }

func (c stale) Invoke(ctx context.Context, method string, request, response any, opts ...grpc.CallOption) error {
	if r, ok := request.(*pb.RangeRequest); ok {
		r = proto.CloneOf(r)
		r.Serializable = true
		request = r
	}
	return c.ClientConnInterface.Invoke(ctx, method, request, response, opts...)
}

// TestSingleServer validates the checkers by running them against a single server.
func TestSingleServer(t *testing.T) {
	for _, name := range []string{"etcd", "keelson"} {
		t.Run(name, func(t *testing.T) { run(t, alone(t, name), *seed, serverFaults()) })
	}
}

// run records a history with one round per fault, and then checks that history.
func run(t *testing.T, deployed *deployment, seed uint64, faults []fault) {
	d := newDrill(t, deployed, seed)
	d.record(faults)
	d.report()
}

// report checks the history, and saves it if the test has failed.
func (d *drill) report() {
	t := d.t
	inOrder, inAny := d.judge()
	if inOrder != nil || inAny != nil {
		t.Errorf("-seed=%d: in the order of the revisions: %v\nin any order: %v", d.seed, inOrder, inAny)
	}
	if t.Failed() {
		d.saveArtifacts()
	}
}

// record runs one round per fault. Then it runs the final checks.
func (d *drill) record(faults []fault) {
	d.t.Helper()
	defer d.stop()
	d.t.Logf("-seed=%d", d.seed)
	for n, f := range faults {
		if err := d.round(n, f); err != nil {
			d.t.Errorf("-seed=%d, round %d, %s: %v", d.seed, n, f.name, err)
			break
		}
	}
	if err := errors.Join(d.finish(), d.checkCounts(len(faults))); err != nil {
		d.t.Errorf("-seed=%d: %v", d.seed, err)
	}
}

// checkCounts logs the number of answers. It returns an error if there are too few, or if a request did not end in time.
func (d *drill) checkCounts(rounds int) error {
	var ok, unknown, refused int
	var late []error
	for _, op := range d.recorder.Ops() {
		switch {
		case op.Unknown:
			unknown++
		case op.Err != nil:
			refused++
		default:
			ok++
		}
		if op.Late {
			late = append(late, fmt.Errorf("request did not end in time: %v", op))
		}
	}
	d.t.Logf("%d requests answered, %d without an answer, %d refused; %d events; the longest recovery took %v",
		ok, unknown, refused, len(d.views[0].Events()), d.slowest.Round(time.Millisecond))
	if ok < rounds*minAnswers {
		late = append(late, fmt.Errorf("too few answers: %d in %d rounds", ok, rounds))
	}
	return errors.Join(late...)
}

// judge checks the history twice: in revision order (inOrder), and for linearizability (inAny).
func (d *drill) judge() (inOrder, inAny error) {
	began := time.Now()
	// Put the watcher with the most complete history first, because the checks use the first watcher as the reference.
	views := slices.Clone(d.views)
	slices.SortStableFunc(views, func(a, b *history.View) int {
		return cmp.Or(cmp.Compare(a.From, b.From), cmp.Compare(b.Reached(), a.Reached()))
	})
	inOrder = history.Check(d.recorder.Ops(), views)
	took := time.Since(began)
	d.verdict, inAny = linear.Check(d.recorder.Ops(), views[0].Events(), checkTimeout)
	if v := d.verdict; v != nil {
		d.t.Logf("judged in %v, and by porcupine, with %d of %d requests perhaps done, in %v", took.Round(time.Millisecond), v.Open, v.Calls, v.Took.Round(time.Millisecond))
	}
	return inOrder, inAny
}

// saveArtifacts writes the history and the logs to a directory that outlives the test.
func (d *drill) saveArtifacts() {
	dir, err := os.MkdirTemp("", "keelson-shared-")
	if err != nil {
		d.t.Error(err)
		return
	}
	var text []byte
	for _, op := range d.recorder.Ops() {
		text = fmt.Appendln(text, op)
	}
	for rev, e := range d.views[0].Events() {
		text = fmt.Appendln(text, rev, e)
	}
	errs := []error{os.WriteFile(filepath.Join(dir, "history.txt"), text, 0o600)}
	if v := d.verdict; v != nil && v.Page != nil {
		errs = append(errs, os.WriteFile(filepath.Join(dir, "porcupine.html"), v.Page, 0o600))
	}
	for i, p := range d.servers {
		b, err := os.ReadFile(p.Log)
		errs = append(errs, err, os.WriteFile(filepath.Join(dir, fmt.Sprintf("server%d.log", i)), b, 0o600))
	}
	d.t.Errorf("the history and the servers' logs are in %s (%v)", dir, errors.Join(errs...))
}
