package crash

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"hash/fnv"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"text/tabwriter"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/testing/sweep"
	"github.com/keelson-io/keelson/test/kit/await"
)

var damageTimes = flag.Int("times", 1, "multiplies the number of cases in TestDamage")

// The outcomes of a case. The last two fail the test.
const (
	outcomeRight     = "right"     // every answer was right
	outcomeRefused   = "refused"   // the server did not start, or it stopped; it named the file and a remedy
	outcomeDataLoss  = "DataLoss"  // some requests failed with DataLoss, and the other answers were right
	outcomeFewer     = "fewer"     // the last writes before a kill are missing, and the server warned of that
	outcomeTraceless = "traceless" // the last writes before a kill are missing, and no program could know; see harm.revertFrames
	outcomeSilent    = "SILENT"    // an answer was wrong
	outcomeFault     = "FAULT"     // any other broken rule
)

var outcomes = []string{outcomeRight, outcomeRefused, outcomeDataLoss, outcomeFewer, outcomeTraceless, outcomeSilent, outcomeFault}

// TestDamage damages one file of a stopped or killed server in each case. It runs keelson check, starts the server, and reads everything.
// Then it writes, compacts and reads, and reads once more after a restart. These rules must hold:
//
//   - No answer is wrong. A request may fail only with DataLoss.
//   - Writes are missing only after a kill, only at the end, and with a warning that names the last revision.
//     If the server knows that they were committed, it raises its revision above them, and compacts.
//   - A bad value fails only the requests that need it, and the error names the key. The key can be overwritten.
//   - A refusal names the file and a remedy. Nothing panics or hangs.
//   - keelson check calls no store sound that then fails.
//
// keelson repair runs on a third of the stores that fail. Without --apply it changes nothing. With --apply the server starts again,
// and serves the truth except for what the report has named.
func TestDamage(t *testing.T) {
	var table outcomeTable
	t.Cleanup(func() { t.Logf("TEST_SEED=%d\n%s", *seed, &table) })
	for _, ending := range endings {
		t.Run(ending.name, func(t *testing.T) {
			t.Parallel()
			srv := newServer(t, t.TempDir(), "--bcrypt-cost=4")
			s := buildSpecimen(t, srv, ending.end)
			whole := &harm{specimen: &s, file: databaseFile, content: s.image[databaseFile], rng: rand.New(rand.NewPCG(*seed, 0))}
			if c := newTrial(t, srv, whole); c.run() != outcomeRight || !c.sound {
				t.Fatalf("the store fails without damage: %s\n%s", c.outcome, c.checked)
			}
			number := 0
			for i, role := range fileRoles {
				if !slices.Contains(ending.roles, role) {
					continue
				}
				for _, kind := range harms {
					for n := range kind.cases[i] * *damageTimes {
						if number++; !sweep.Takes(number) {
							continue
						}
						t.Run(fmt.Sprintf("%s/%s/%03d", role, kind.name, n), func(t *testing.T) {
							h := newHarm(t, &s, role)
							kind.do(h)
							c := newTrial(t, srv, h)
							table.add(c.run(), ending.name+"\t"+role, "all\t"+kind.name, "total\t")
							if c.repaired != "" {
								table.add(c.outcome, "repair\t"+c.repaired)
							}
						})
					}
				}
			}
		})
	}
}

// newHarm chooses a file. The choices of a case depend only on the seed and on the case's name, so it can run alone.
func newHarm(t *testing.T, s *specimen, role string) *harm {
	name := fnv.New64()
	name.Write([]byte(t.Name()))
	h := &harm{specimen: s, role: role, rng: rand.New(rand.NewPCG(*seed, name.Sum64()))}
	names := s.image.withRole(role)
	h.file = names[h.rng.IntN(len(names))]
	h.content = slices.Clone(s.image[h.file])
	return h
}

// trial is one case.
type trial struct {
	*harm
	t   *testing.T
	srv *server
	// possible lists what the store may hold, oldest first.
	possible []truth
	checked  string // the output of keelson check
	sound    bool
	wrote    bool // the trial has written to the store
	outcome  string
	repaired string // the result of keelson repair, if it ran
}

func newTrial(t *testing.T, srv *server, h *harm) *trial {
	return &trial{harm: h, t: t, srv: srv, possible: h.truths[len(h.truths)-1:], outcome: outcomeRight}
}

// reach records an outcome, unless a worse one is known.
func (c *trial) reach(outcome string) {
	order := []string{outcomeRight, outcomeFewer, outcomeTraceless, outcomeDataLoss, outcomeRefused, outcomeFault, outcomeSilent}
	if slices.Index(order, outcome) > slices.Index(order, c.outcome) {
		c.outcome = outcome
	}
}

func (c *trial) fault(format string, args ...any) {
	c.t.Helper()
	c.t.Errorf(format, args...)
	c.reach(outcomeFault)
}

func (c *trial) run() string {
	ctx, cancel := context.WithTimeout(c.t.Context(), 2*waitTimeout)
	defer cancel()
	c.damaged().write(c.t, c.srv.DataDir)
	c.check(ctx)
	if c.image[journalFile] != nil {
		c.damaged().write(c.t, c.srv.DataDir) // keelson check has rolled the journal back
	}
	if c.serve(ctx, c.readWriteRead) && !c.t.Failed() {
		c.serve(ctx, func(ctx context.Context, client *api) []failedRequest { return c.read(ctx, client) })
	}
	if c.sound && slices.Contains([]string{outcomeRefused, outcomeDataLoss, outcomeSilent}, c.outcome) {
		c.fault("keelson check called the store sound, but the outcome is %s", c.outcome)
	}
	if sampled := c.rng.IntN(3) == 0; sampled && !c.t.Failed() && (c.outcome == outcomeRefused || c.outcome == outcomeDataLoss) {
		c.repaired = c.repair(ctx)
	}
	if c.t.Failed() {
		c.damaged().write(c.t, filepath.Join(c.t.ArtifactDir(), "data"))
		c.t.Logf("%s: %s\nkeelson check: %.600s\nthe server's errors: %.1500s\nrepeat this case, and keep its files: TEST_SEED=%d make test-damage DAMAGE=\"-times %d -artifacts -run %s\"",
			c.file, c.what, c.checked, c.logged("error|fatal"), *seed, *damageTimes, c.t.Name())
	}
	return c.outcome
}

// command runs keelson on the data directory. It returns the output, and reports whether the command succeeded.
func (c *trial) command(ctx context.Context, args ...string) (string, bool) {
	cmd := exec.CommandContext(ctx, c.srv.Binary, append(args, "--data-dir="+c.srv.DataDir)...)
	out, err := cmd.CombinedOutput()
	if code := cmd.ProcessState.ExitCode(); code != 0 && code != 1 {
		c.fault("keelson %s: %v\n%.2000s", args[0], err, out)
	}
	return string(out), err == nil
}

func (c *trial) check(ctx context.Context) {
	if c.checked, c.sound = c.command(ctx, "check"); !c.sound {
		c.wantAdvice("keelson check", c.checked)
	}
}

var remedy = regexp.MustCompile(`keelson repair|[rR]estore (a snapshot|one)|--force-new-cluster|truncate -s|copy again|put the database back`)

// wantAdvice checks that a refusal names the file and a remedy. The Raft log's directory stands for a file that has lost its end or is
// missing, and the database stands for its journal.
func (c *trial) wantAdvice(who, message string) {
	name := strings.TrimSuffix(c.file, "-journal")
	if c.isSegment() {
		name = raftDir
	}
	if !strings.Contains(message, filepath.Join(c.srv.DataDir, name)) || !remedy.MatchString(message) {
		c.fault("%s does not name %s and a remedy: %.1000s", who, name, message)
	}
}

// logged returns the server's lines of the given levels, and those that have no level.
func (c *trial) logged(levels string) string {
	b, err := os.ReadFile(c.srv.Log)
	if err != nil {
		c.t.Fatal(err)
	}
	return strings.Join(regexp.MustCompile(`(?m)^([^{\n].*|.{0,50}"level":"(`+levels+`)".*)$`).FindAllString(string(b), -1), "\n")
}

// serve starts the server, calls use, and stops the server. It reports whether the server ended without an error.
func (c *trial) serve(ctx context.Context, use func(context.Context, *api) []failedRequest) bool {
	if err := errors.Join(os.RemoveAll(c.srv.Log), c.srv.Launch()); err != nil {
		c.t.Fatal(err)
	}
	defer c.srv.Kill()
	var failed []failedRequest
	switch err := c.srv.AwaitReady(ctx); {
	case err == nil:
		client, err := dialAPI(c.srv.Endpoint)
		if err != nil {
			c.t.Fatal(err)
		}
		failed = use(ctx, client)
		client.Close()
		if err := c.srv.Stop(); err != nil {
			c.fault("the server does not stop: %v", err)
			return false
		}
	case c.srv.Running():
		c.fault("the server neither serves nor ends")
		return false
	}
	ended := c.srv.ExitCode() != 0
	if ended {
		c.judgeRefusal()
	}
	c.judge(slices.DeleteFunc(failed, func(f failedRequest) bool { return ended && status.Code(f.err) == codes.Unavailable }))
	return !ended
}

func (c *trial) judgeRefusal() {
	c.reach(outcomeRefused)
	switch message := c.logged("error|fatal"); {
	case c.srv.ExitCode() != 1 || strings.Contains(message, "goroutine "):
		c.fault("the server ended with %v", c.srv.Err())
	case c.value != nil:
		c.fault("a bad value of %s stops the server", c.value.Key)
	default:
		c.wantAdvice("the server", message[strings.LastIndex(message, "\n{")+1:])
	}
}

// judge reports the first request that broke a rule.
func (c *trial) judge(failed []failedRequest) {
	for _, f := range failed {
		if errors.Is(f.err, errWrong) {
			c.fault("%s: %v", f.what, f.err)
			c.reach(outcomeSilent)
			return
		}
	}
	for _, f := range failed {
		switch {
		case status.Code(f.err) != codes.DataLoss:
			c.fault("%s: %v, want DataLoss", f.what, f.err)
		case c.value != nil && !slices.Contains(f.needs, c.value):
			c.fault("%s does not need the bad value of %s, but fails: %v", f.what, c.value.Key, f.err)
		case c.value != nil && !strings.Contains(f.err.Error(), string(c.value.Key)):
			c.fault("%s does not name the key %s: %v", f.what, c.value.Key, f.err)
		default:
			c.reach(outcomeDataLoss)
			continue
		}
		return
	}
}

// read compares the server with each possible truth, newest first, until one fits. That one is then the only possible one.
func (c *trial) read(ctx context.Context, client *api) (failed []failedRequest) {
	for i, t := range slices.Backward(c.possible) {
		a := audit{api: client, truth: t, member: c.member, file: c.srv.DataDir + ".snapshot", eachKey: !c.wrote}
		if a.run(ctx); !a.wrong() {
			c.possible = c.possible[i : i+1]
			return a.failed
		}
		if failed == nil {
			failed = a.failed
		}
	}
	return failed
}

var lastCertain = regexp.MustCompile(`may be missing.*"last-certain-revision":(\d+)`)

var raisedTo = regexp.MustCompile(`its revision was raised.*"to":(\d+)`)

// expectRaise waits until a server that has lost committed entries has raised its revision, and does the same to the possible truths.
func (c *trial) expectRaise(ctx context.Context) error {
	if !strings.Contains(c.logged("error"), "has lost committed entries") {
		return nil
	}
	var raise []string
	err := await.Poll(ctx, "the raise", func(context.Context) error {
		if raise = raisedTo.FindStringSubmatch(c.logged("warn")); raise == nil && c.srv.Running() {
			return errors.New("the server has not logged it")
		}
		return nil
	})
	if raise == nil {
		return err
	}
	to, err := strconv.ParseInt(raise[1], 10, 64)
	if seen := c.truths[len(c.truths)-1].rev; err != nil || to <= seen {
		return fmt.Errorf("%w: the revision was raised to %s, and clients have seen %d", errWrong, raise[1], seen)
	}
	c.possible = slices.Clone(c.possible)
	for i := range c.possible {
		c.possible[i].rev, c.possible[i].compacted = to, to
	}
	return nil
}

func (c *trial) readWriteRead(ctx context.Context, client *api) []failedRequest {
	all := c.possible[0]
	loss := outcomeFewer
	if warning := lastCertain.FindStringSubmatch(c.logged("warn")); warning != nil && c.killed {
		c.possible = slices.DeleteFunc(slices.Clone(c.truths), func(t truth) bool { return fmt.Sprint(t.rev) != warning[1] })
		if len(c.possible) == 0 {
			return []failedRequest{{what: "the warning", err: fmt.Errorf("%w: revision %s is from before the last clean stop", errWrong, warning[1])}}
		}
	} else if c.traceless {
		c.possible, loss = c.truths, outcomeTraceless
	}
	if err := c.expectRaise(ctx); err != nil {
		return []failedRequest{{what: "the raise", err: err}}
	}
	failed := c.read(ctx, client)
	if slices.ContainsFunc(failed, func(f failedRequest) bool { return errors.Is(f.err, errWrong) }) {
		return failed
	}
	if t := c.possible[0]; t.rev != all.rev || t.compacted != all.compacted || !slices.Equal(t.leases, all.leases) {
		if c.reach(loss); loss == outcomeFewer && c.sound && !strings.Contains(c.checked, "may be missing") {
			c.fault("keelson check does not warn of the missing writes")
		}
	}
	root, err := client.login(ctx, "root")
	if err != nil {
		return append(failed, failedRequest{what: "the login", err: err})
	}
	c.wrote = true
	a := author{api: client, rng: c.rng, truths: slices.Clip(c.possible)}
	if c.value != nil {
		a.txn(root, edit{key: string(c.value.Key), value: a.value(30)})
	}
	a.txn(root, edit{key: "release/3", value: a.value(60_000)})
	a.churn(root, 12)
	a.compact(root, 8)
	if c.possible = a.truths[len(a.truths)-1:]; a.err != nil {
		c.possible, failed = a.truths[len(a.truths)-2:], append(failed, failedRequest{what: "a write", err: a.err})
	}
	return append(failed, c.read(ctx, client)...)
}

// outcomeTable counts the outcomes.
type outcomeTable struct {
	mu   sync.Mutex
	rows map[string]map[string]int
}

func (t *outcomeTable) add(outcome string, rows ...string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.rows == nil {
		t.rows = map[string]map[string]int{}
	}
	for _, row := range rows {
		if t.rows[row] == nil {
			t.rows[row] = map[string]int{}
		}
		t.rows[row][outcome]++
	}
}

func (t *outcomeTable) String() string {
	var text strings.Builder
	w := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	fmt.Fprintf(w, "store\tfile or damage\t%s\n", strings.Join(outcomes, "\t"))
	for _, row := range slices.Sorted(maps.Keys(t.rows)) {
		fmt.Fprint(w, row)
		for _, outcome := range outcomes {
			fmt.Fprint(w, "\t", t.rows[row][outcome])
		}
		fmt.Fprintln(w)
	}
	w.Flush()
	return text.String()
}
