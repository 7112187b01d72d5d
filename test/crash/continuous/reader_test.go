package continuous

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/s3"
)

// errRefused means that "keelson at" ended with an error instead of serving a moment.
var errRefused = errors.New("keelson at refuses")

// reader runs the commands that read a backup. It runs one at a time.
type reader struct {
	binary  string
	flags   []string // name the backup
	address string
	temp    string
}

func newReader(t *testing.T, flags []string) *reader {
	t.Helper()
	return &reader{binary: launch.Binary(t, "keelson"), flags: flags, address: ports.Address(t), temp: t.TempDir()}
}

func (r *reader) command(ctx context.Context, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, r.binary, slices.Concat(args, r.flags)...)
	cmd.Env = slices.Concat(os.Environ(), s3.Environ(), []string{"TMPDIR=" + r.temp})
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd
}

// run runs a command, and returns its standard output.
func (r *reader) run(ctx context.Context, args ...string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, await.Limit)
	defer cancel()
	var stderr bytes.Buffer
	cmd := r.command(ctx, args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("keelson %q: %w\n%s%s", args, err, out, &stderr)
	}
	return out, nil
}

// at serves a moment with "keelson at", reads all of it, and stops the command.
func (r *reader) at(ctx context.Context, moment string, flags ...string) (*state, error) {
	ctx, cancel := context.WithTimeout(ctx, await.Limit)
	defer cancel()
	var output bytes.Buffer
	cmd := r.command(ctx, append([]string{"at", moment, "--listen-client-urls=http://" + r.address}, flags...)...)
	cmd.Stdout, cmd.Stderr = &output, &output
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	serving, ended := context.WithCancel(ctx)
	exit := make(chan error, 1)
	go func() {
		exit <- cmd.Wait()
		ended()
	}()
	found, readErr := read(serving, r.address)
	_ = cmd.Process.Signal(os.Interrupt) // fails if the command has ended
	exitErr := <-exit
	if readErr != nil && cmd.ProcessState.ExitCode() == 1 {
		return nil, fmt.Errorf("%w %s: %s", errRefused, moment, &output)
	}
	if err := errors.Join(readErr, exitErr); err != nil {
		return nil, fmt.Errorf("keelson at %s: %w\n%s", moment, err, &output)
	}
	return found, nil
}

// read waits for a server, and reads all its keys and leases.
func read(ctx context.Context, address string) (*state, error) {
	conn, err := dial(address)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	all, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}, grpc.WaitForReady(true))
	if err != nil {
		return nil, err
	}
	found := &state{revision: all.Header.Revision, kvs: all.Kvs, leases: map[int64]*pb.LeaseTimeToLiveResponse{}}
	leases := pb.NewLeaseClient(conn)
	list, err := leases.LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	if err != nil {
		return nil, err
	}
	for _, l := range list.Leases {
		if found.leases[l.ID], err = leases.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: l.ID, Keys: true}); err != nil {
			return nil, err
		}
	}
	return found, nil
}

// prove checks that the backup has exactly what the clients saw at a revision.
func (r *reader) prove(ctx context.Context, want *record, rev int64, flags ...string) error {
	got, err := r.at(ctx, strconv.FormatInt(rev, 10), flags...)
	if err != nil {
		return err
	}
	if got.revision != rev {
		return fmt.Errorf("keelson at %d serves revision %d", rev, got.revision)
	}
	return want.check(got)
}

// span is a stretch of whole moments, as "keelson backup list" shows it.
type span struct {
	timeline    string
	first, last int64
}

// list returns the spans of all timelines, the newest first.
func (r *reader) list(ctx context.Context) (spans []span, err error) {
	keyless := *r // a listing needs no key
	keyless.flags = slices.DeleteFunc(slices.Clone(r.flags), func(flag string) bool { return strings.HasPrefix(flag, "--backup-identity-file") })
	out, err := keyless.run(ctx, "backup", "list", "--json")
	for line := range bytes.Lines(out) {
		var found struct {
			Timeline string
			Spans    []struct{ First, Last struct{ Revision int64 } }
		}
		if err := json.Unmarshal(line, &found); err != nil {
			return nil, err
		}
		for _, s := range found.Spans {
			spans = append(spans, span{found.Timeline, s.First.Revision, s.Last.Revision})
		}
	}
	slices.Reverse(spans)
	return spans, err
}

func (r *reader) spans(t *testing.T) []span {
	t.Helper()
	spans, err := r.list(t.Context())
	assert.OK(t, err)
	return spans
}

// awaitSafe waits until the newest span has reached a revision.
func (r *reader) awaitSafe(t *testing.T, rev int64) {
	t.Helper()
	eventually(t, fmt.Sprint("revision ", rev, " in the backup"), func(ctx context.Context) error {
		spans, err := r.list(ctx)
		if err == nil && (len(spans) == 0 || spans[0].last < rev) {
			err = fmt.Errorf("it has the spans %v", spans)
		}
		return err
	})
}
