package moments

import (
	"bytes"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/cmd/cli"
	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/conformance/history"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/sim/simbucket"
)

const keepFor = time.Hour

// model has what a client has read after each of its writes.
type model struct {
	first           int64
	states          []history.State
	called, replied []time.Time
}

func (m model) First() int64                  { return m.first }
func (m model) Last() int64                   { return m.first + int64(len(m.states)) - 1 }
func (m model) State(rev int64) history.State { return m.states[rev-m.first] }
func (m model) Committed(rev int64) (_, _ time.Time) {
	return m.called[rev-m.first], m.replied[rev-m.first]
}

// site is a single server with a bucket.
type site struct {
	t       *testing.T
	bucket  *simbucket.Bucket
	flags   []string
	machine machine.Machine
	ahead   atomic.Int64 // the error of the wall clock
	kv      pb.KVClient
	lease   int64
	model   model
}

func (s *site) Now() time.Time { return time.Now().Add(time.Duration(s.ahead.Load())).Round(0) }

func newSite(t *testing.T) *site {
	s := &site{t: t, bucket: simbucket.New("backups"), machine: bubble.Machine(t)}
	s.machine.Clock = s
	l, web := bubble.Listen(t, "127.0.0.1:0"), &http.Server{Handler: s.bucket}
	go web.Serve(l)
	t.Cleanup(func() { web.Close() })
	file := filepath.Join(t.TempDir(), "credentials")
	assert.OK(t, os.WriteFile(file, []byte(simbucket.Credentials), 0o600))
	s.flags = []string{"--backup-to=s3://backups/p", "--backup-s3-endpoint=http://" + l.Addr().String(), "--backup-s3-credentials-file=" + file}
	return s
}

// start runs the server, and begins a new model.
func (s *site) start(dir string) (stop func()) {
	t, url := s.t, nt.FreeURL(s.t)
	opts, _, err := config.Load(config.Input{Machine: s.machine, Args: append([]string{
		"--data-dir=" + dir, "--listen-client-urls=" + url, "--advertise-client-urls=" + url,
		"--backup-continuous=10s", "--backup-keep-for=" + keepFor.String(),
	}, s.flags...)})
	assert.OK(t, err)
	p, err := server.Open(t.Context(), opts, server.Environment{Logger: slog.New(slog.DiscardHandler)})
	assert.OK(t, err)
	n := &nt.Node{Process: p}
	stop = nt.Run(t, n)
	nt.AwaitReady(t, n)
	conn := n.Client(t)
	lease, err := pb.NewLeaseClient(conn).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 1e6})
	assert.OK(t, err)
	s.kv, s.lease, s.model = pb.NewKVClient(conn), lease.ID, model{}
	s.model.first = s.record(time.Now())
	return stop
}

func (s *site) record(called time.Time) (revision int64) {
	all, err := s.kv.Range(s.t.Context(), &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	assert.OK(s.t, err)
	m, state := &s.model, history.State{}
	for _, kv := range all.Kvs {
		state[string(kv.Key)] = kv
	}
	m.states = append(m.states, state)
	m.called, m.replied = append(m.called, called), append(m.replied, time.Now())
	return all.Header.Revision
}

// write makes one revision a minute.
func (s *site) write(count int64) {
	for i := range count {
		called := time.Now()
		_, err := s.kv.Put(s.t.Context(), &pb.PutRequest{Key: fmt.Append(nil, "k", i%5), Value: fmt.Append(nil, called), Lease: i % 2 * s.lease})
		assert.OK(s.t, err)
		s.record(called)
		time.Sleep(time.Minute)
	}
}

func (s *site) command(args ...string) {
	var out bytes.Buffer
	from := strings.Replace(s.flags[0], "--backup-to=", "--from=", 1)
	p := &command.Program{Args: slices.Concat(args, []string{from}, s.flags[1:]), Stdout: &out, Stderr: &out, Machine: s.machine}
	if cli.Run(s.t.Context(), p) != 0 {
		s.t.Fatalf("keelson %v: %s", args, &out)
	}
}

func (s *site) options() Options {
	return Options{Place: s.bucket.Objects("p"), Model: s.model, KeepFor: keepFor, TrueClocks: s.ahead.Load() == 0}
}
