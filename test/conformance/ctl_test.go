package conformance

import (
	"flag"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/test/conformance/ctl"

	"github.com/keelson-io/keelson/test/kit/launch"
)

var checks = flag.String("checks", "datascale", "etcdctl's checks to run, which put load on the server")

// TestEtcdctl runs the same etcdctl commands against etcd and the server under test, and compares the results.
func TestEtcdctl(t *testing.T) {
	for _, format := range ctl.Formats() {
		t.Run(format, func(t *testing.T) {
			steps := ctl.Steps(format)
			if *datastore == "postgres" {
				steps = ctl.Shared(steps)
			}
			if *datastore == "memory" { // an in-memory server refuses new members; the tests of package embed cover this case
				steps = slices.DeleteFunc(steps, func(s ctl.Step) bool { return strings.HasPrefix(s.String(), "member add learner") })
			}
			compareEtcdctl(t, format, steps)
		})
	}
}

// TestEtcdctlChecks requires "etcdctl check" to finish on the server under test. Both PASS and FAIL are accepted: speed is not tested.
func TestEtcdctlChecks(t *testing.T) {
	steps, err := ctl.Checks(strings.Split(*checks, ",")...)
	if err != nil {
		t.Fatal(err)
	}
	results, err := ctl.Run(t.Context(), ctlTarget(t, *server), "simple", steps)
	if err != nil {
		t.Fatal(err)
	}
	for _, r := range results {
		if !ctl.Judged(r) {
			t.Errorf("etcdctl %s: want PASS or FAIL without errors, got %s", r.Args, r)
		}
	}
}

func compareEtcdctl(t *testing.T, format string, steps []ctl.Step) {
	var group errgroup.Group
	var results [2][]ctl.Result
	for i, name := range []string{"etcd", *server} {
		target := ctlTarget(t, name)
		group.Go(func() (err error) {
			results[i], err = ctl.Run(t.Context(), target, format, steps)
			return err
		})
	}
	if err := group.Wait(); err != nil {
		t.Error(err)
	}
	for _, difference := range ctl.Compare(results[0], results[1]) {
		t.Error(difference)
	}
	t.Logf("%d commands", len(results[0]))
}

// ctlTarget starts an empty server for etcdctl.
func ctlTarget(t *testing.T, name string) ctl.Target {
	t.Helper()
	p := start(t, launch.Binary(t, name), nil)
	return ctl.Target{Etcdctl: launch.Binary(t, "etcdctl"), Endpoint: p.Endpoint, Peer: strings.TrimPrefix(p.PeerURL, "http://"), Dir: filepath.Clean(t.TempDir()), Conn: p.Conn()}
}
