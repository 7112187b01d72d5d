package ctl

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/test/kit/await"
)

// Formats returns etcdctl's output formats.
func Formats() []string { return []string{"simple", "table", "json", "fields", "protobuf"} }

// waitTimeout limits every wait for a command or for its output. It also replaces etcdctl's own limits, which a busy machine can reach.
const waitTimeout = time.Minute

// ErrNoOutput means that a command did not print the expected output in time.
var ErrNoOutput = errors.New("ctl: the command did not show what was waited for")

// Target is the server that commands are sent to.
type Target struct {
	// Etcdctl is the program's path.
	Etcdctl string
	// Endpoint is the server's client address, as host:port.
	Endpoint string
	// Peer is the server's peer address, as host:port.
	Peer string
	// Dir is an existing directory for the files that commands write.
	Dir string
	// Conn is a connection to the server. The session uses it to look up IDs and to activate alarms.
	Conn *grpc.ClientConn
}

// Result is the output and exit code of one command.
type Result struct {
	// Args is the command line, before variables are expanded.
	Args           string
	Stdout, Stderr []byte
	// Code is the exit code, or -1 if a signal killed the command.
	Code int
	step Step
}

// Session runs steps against one server, in one format.
type Session struct {
	target  Target
	format  string
	names   *names
	results []Result
	watches int // number of running steps that watch from the current revision
}

// Run plays the steps and returns the masked result of each command.
func Run(ctx context.Context, target Target, format string, steps []Step) ([]Result, error) {
	s := &Session{target: target, format: format, names: newNames(target)}
	if err := s.learnMember(ctx); err != nil {
		return nil, err
	}
	err := s.play(ctx, steps)
	for i := range s.results {
		r := &s.results[i]
		r.Stdout, r.Stderr = s.names.mask(r.step, s.format, r.step.cut(s.format, r.Stdout)), s.names.mask(r.step, "simple", r.Stderr)
	}
	return s.results, err
}

func (s *Session) play(ctx context.Context, steps []Step) error {
	for _, step := range steps {
		if !step.runsIn(s.format) {
			continue
		}
		play := s.do
		if step.Alarm != pb.AlarmType_NONE {
			play = s.raise
		}
		if err := play(ctx, step); err != nil {
			return fmt.Errorf("etcdctl %s: %w", step, err)
		}
		if err := s.learnLeases(ctx); err != nil {
			return fmt.Errorf("after etcdctl %s: %w", step, err)
		}
	}
	return nil
}

// do runs one command until it exits or has printed the awaited output.
func (s *Session) do(ctx context.Context, step Step) error {
	ctx, cancel := context.WithTimeout(ctx, waitTimeout+step.Takes)
	defer cancel()
	args := []string{
		"--endpoints=" + s.target.Endpoint, "--write-out=" + s.format,
		"--dial-timeout=" + waitTimeout.String(), "--command-timeout=" + waitTimeout.String(),
	}
	for _, a := range step.Args {
		args = append(args, s.names.expand(a))
	}
	cmd := exec.CommandContext(ctx, s.target.Etcdctl, args...)
	cmd.Env = []string{"PATH=/usr/local/bin:/usr/bin:/bin"}
	stdout, stderr := newOutput(), newOutput()
	cmd.Stdout, cmd.Stderr = stdout, stderr
	cmd.WaitDelay = waitTimeout
	feed, err := s.input(cmd, step)
	if err != nil {
		return err
	}
	if err := s.awaitWatchers(ctx, step); err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	if err := feed(); err != nil {
		return errors.Join(err, cmd.Process.Kill(), cmd.Wait())
	}
	at := len(s.results)
	s.results = append(s.results, Result{Args: step.String(), step: step})
	if step.stays() {
		err = errors.Join(s.during(ctx, step, stdout), interrupt(cmd.Process))
	}
	waitErr := cmd.Wait()
	if ctx.Err() != nil {
		err = errors.Join(err, fmt.Errorf("%w (it wrote: %s)", ErrNoOutput, stderr.bytes()))
	}
	if exit := (*exec.ExitError)(nil); waitErr != nil && !errors.As(waitErr, &exit) {
		err = errors.Join(err, waitErr)
	}
	r := &s.results[at]
	r.Stdout, r.Stderr, r.Code = stdout.bytes(), stderr.bytes(), cmd.ProcessState.ExitCode()
	if step.is("lease", "grant") {
		s.names.granted(r.Stdout)
	}
	return err
}

// raise raises the step's alarm for the server.
func (s *Session) raise(ctx context.Context, step Step) error {
	member, err := strconv.ParseUint(s.names.expand("$member"), 16, 64)
	if err != nil {
		return err
	}
	_, err = pb.NewMaintenanceClient(s.target.Conn).Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: member, Alarm: step.Alarm})
	return err
}

// input prepares the command's standard input. Call the returned function after starting the command. The input of a long-running
// command stays open until the command exits.
func (s *Session) input(cmd *exec.Cmd, step Step) (feed func() error, err error) {
	text := s.names.expand(step.Stdin)
	if !step.stays() {
		cmd.Stdin = strings.NewReader(text)
		return func() error { return nil }, nil
	}
	in, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	return func() error { _, err := io.WriteString(in, text); return err }, nil
}

// during runs step.During while the step's own command is running.
func (s *Session) during(ctx context.Context, step Step, stdout *output) error {
	if step.watchesFromNow() {
		s.watches++
		defer func() { s.watches-- }()
	}
	if err := s.awaitWatchers(ctx, step); err != nil {
		return err
	}
	// Let the command print its output before step.During runs. A watch is the exception: its events may come from step.During.
	if !step.is("watch") {
		if err := s.awaitShown(ctx, step, stdout, step.Until); err != nil {
			return err
		}
	}
	events := 0
	for _, inner := range step.During {
		if err := s.play(ctx, []Step{inner}); err != nil {
			return err
		}
		events += inner.Events
		if err := s.awaitShown(ctx, step, stdout, events); err != nil {
			return err
		}
	}
	return s.awaitShown(ctx, step, stdout, step.Until)
}

// awaitShown waits until a long-running command has printed n events. See Step.shown.
func (s *Session) awaitShown(ctx context.Context, step Step, stdout *output, n int) error {
	for step.shown(s.format, stdout.bytes()) < n {
		select {
		case <-stdout.changed:
		case <-ctx.Done():
			return fmt.Errorf("%w: %d of %d, in: %s", ErrNoOutput, step.shown(s.format, stdout.bytes()), n, stdout.bytes())
		}
	}
	return nil
}

var watcherTotal = regexp.MustCompile(`(?m)^etcd_debugging_mvcc_watcher_total (\d+)`)

// awaitWatchers waits until the server's watcher count equals s.watches. It waits only if the step watches from the current revision.
// Call awaitWatchers before the command starts, to let old watchers end. Call it again once the command has started, to wait for
// the command's own watcher.
func (s *Session) awaitWatchers(ctx context.Context, step Step) error {
	if !step.watchesFromNow() {
		return nil
	}
	return await.Poll(ctx, "the watchers", func(ctx context.Context) error {
		n, err := s.watchers(ctx)
		if err != nil {
			return await.GiveUp(err)
		}
		if n != s.watches {
			return fmt.Errorf("%w: %d watchers of %d", ErrNoOutput, n, s.watches)
		}
		return nil
	})
}

// watchers returns the number of watchers from the server's metrics.
func (s *Session) watchers(ctx context.Context) (int, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+s.target.Endpoint+"/metrics", nil)
	if err != nil {
		return 0, err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err != nil {
		return 0, err
	}
	m := watcherTotal.FindSubmatch(text)
	if m == nil {
		return 0, fmt.Errorf("no etcd_debugging_mvcc_watcher_total in the server's metrics")
	}
	return strconv.Atoi(string(m[1]))
}

func (s *Session) learnMember(ctx context.Context) error {
	resp, err := pb.NewMaintenanceClient(s.target.Conn).Status(ctx, &pb.StatusRequest{})
	if err != nil {
		return fmt.Errorf("ctl: ask for the ids: %w", err)
	}
	s.names.id("cluster", resp.Header.ClusterId)
	s.names.id("member", resp.Header.MemberId)
	return nil
}

// learnLeases registers the server's new leases as $lease1, $lease2 and so on, in the order of their grants.
func (s *Session) learnLeases(ctx context.Context) error {
	resp, err := pb.NewLeaseClient(s.target.Conn).LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	if err != nil {
		return err
	}
	for _, l := range resp.GetLeases() {
		s.names.lease(uint64(l.ID))
	}
	return nil
}

// Compare returns an entry for each unexpected difference, and for each expected difference that is missing.
// Both lists of results must come from the same steps.
func Compare(etcd, tested []Result) []string {
	var found []string
	if len(etcd) != len(tested) {
		found = append(found, fmt.Sprintf("%d commands on etcd, %d on the other", len(etcd), len(tested)))
	}
	for i := range min(len(etcd), len(tested)) {
		e, t := etcd[i], tested[i]
		same := e.Code == t.Code && bytes.Equal(e.Stdout, t.Stdout) && bytes.Equal(e.Stderr, t.Stderr)
		switch {
		case same == (e.step.Differs == ""):
		case same:
			found = append(found, fmt.Sprintf("etcdctl %s: no difference any more, but one is marked: %s", e.Args, e.step.Differs))
		default:
			found = append(found, fmt.Sprintf("etcdctl %s\n-- etcd: %s-- tested: %s", e.Args, e, t))
		}
	}
	return found
}

// Judged reports whether "etcdctl check" finished without errors. Both PASS and FAIL count as finished.
func Judged(r Result) bool {
	return regexp.MustCompile(`(?m)^(PASS|FAIL)`).Match(r.Stdout) && !bytes.Contains(r.Stdout, []byte("ERROR"))
}

// String returns the exit code and both outputs.
func (r Result) String() string {
	return fmt.Sprintf("exit %d\n%s\n%s\n", r.Code, r.Stdout, r.Stderr)
}
