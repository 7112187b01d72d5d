package load

import (
	"cmp"
	"context"
	"fmt"
	"os/exec"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/protocol/quotapb"
)

const usageTime = 8 * time.Second

// Rate measures creates or gets by 100 clients, on keys that are spread over namespaces.
type Rate struct {
	Gets       bool
	Namespaces int
	// Quotas gives each namespace a quota with all three limits. The load does not reach them.
	Quotas bool
}

// Do returns the operations a second.
func (l Rate) Do(ctx context.Context, r *Run) (float64, error) {
	n, err := r.fresh(ctx, everywhere)
	if err != nil {
		return 0, err
	}
	defer n.stop(ctx)
	ws := &writes{keys: keyspace{resource: "pods", namespaces: l.Namespaces}, size: valueSize, clients: 100}
	for i := 0; l.Quotas && i < l.Namespaces; i++ {
		limits := &quotapb.QuotaLimits{Prefix: []byte(ws.keys.namespace(i)), Bytes: 100e6, Keys: 100_000, WriteRate: 100e6}
		if _, err := quotapb.NewQuotaClient(n.conns[0].ActiveConnection()).Set(ctx, &quotapb.QuotaSetRequest{Limits: limits}); err != nil {
			return 0, fmt.Errorf("set a quota: %w", err)
		}
	}
	op := ws.create(r.Values)
	if l.Gets {
		if err := r.fillWith(ctx, n, ws, r.keys()); err != nil {
			return 0, err
		}
		op = ws.get(r.Values, r.keys())
	}
	p := plan{clients: ws.clients, warm: r.time(warmTime), measure: max(time.Second, r.time(usageTime))} // a profile takes whole seconds
	profiled := r.profile(ctx, n, p)
	out, err := r.drive(ctx, n, p, op)
	if err := firstError(err, profiled()); err != nil {
		return 0, err
	}
	return out.rate(), nil
}

// Answer says how long a command took on a large store, and how it affected a client that writes.
type Answer struct {
	Command string
	Keys    int
	// Took is the time of the whole command. SlowestPut is the longest put meanwhile.
	Took, SlowestPut time.Duration
}

// Answers runs "keelson top --once" and "keelson size" three times each on a million keys.
// For comparison, each third Answer is for a second without a command.
func Answers(ctx context.Context, r *Run) ([]Answer, error) {
	total, err := r.filled(ctx)
	if err != nil {
		return nil, err
	}
	n, err := r.startBig(ctx, total)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	var answers []Answer
	for range 3 {
		for _, command := range []string{"top --once", "size", ""} {
			a := Answer{Command: cmp.Or(command, "no command"), Keys: total}
			stop := n.keepPutting(ctx, &a.SlowestPut)
			begin, output := time.Now(), configmaps.prefix()
			if command == "" {
				time.Sleep(r.time(time.Second))
			} else {
				output, err = n.command(ctx, strings.Fields(command)...)
			}
			a.Took = time.Since(begin)
			if err := firstError(err, stop()); err != nil {
				return nil, err
			}
			if !strings.Contains(output, configmaps.prefix()) {
				return nil, fmt.Errorf("%w: keelson %s does not name %s:\n%s", ErrWrong, command, configmaps.prefix(), output)
			}
			answers = append(answers, a)
		}
	}
	return answers, nil
}

// keepPutting puts a key again and again until stop is called. slowest has the longest put after stop has returned.
func (n *node) keepPutting(ctx context.Context, slowest *time.Duration) (stop func() error) {
	enough, done := make(chan struct{}), make(chan error, 1)
	go func() {
		for {
			begin := time.Now()
			_, err := n.conns[0].Put(ctx, "/bench/meanwhile", "x")
			*slowest = max(*slowest, time.Since(begin))
			select {
			case <-enough:
			default:
				if err == nil {
					continue
				}
			}
			done <- err
			return
		}
	}()
	return func() error { close(enough); return <-done }
}

// command runs a subcommand of the server's own executable against the server, and returns its output.
func (n *node) command(ctx context.Context, args ...string) (string, error) {
	output, err := exec.CommandContext(ctx, n.spec.Binary, append(args, "--endpoints="+n.procs[0].Client)...).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("keelson %s: %w: %s", strings.Join(args, " "), err, output)
	}
	return string(output), nil
}
