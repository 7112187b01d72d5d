package differ

import (
	"context"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/test/conformance/script"
	"golang.org/x/sync/errgroup"
)

// Start starts an empty server. The returned function ends it.
type Start func(ctx context.Context) (script.Server, func(), error)

// Pair holds the functions that start the two servers to compare.
type Pair struct{ Etcd, Tested Start }

// Result holds the answers of both servers to a script, and locates the first difference.
type Result struct {
	Commands     []string
	Etcd, Tested []string // one answer for each command played
	// At is the index of the first command whose answers differ, or whose answer has a BREACH line (see package script). -1 means none.
	At int
	// Step is the index of the step that contains command At.
	Step int
}

// Compare starts a new etcd and a new server under test, plays the steps on both, and compares the answers.
func (p Pair) Compare(ctx context.Context, steps []Step) (*Result, error) {
	r := &Result{At: -1}
	var stepOf []int
	for i, s := range steps {
		for _, c := range s {
			r.Commands = append(r.Commands, c)
			stepOf = append(stepOf, i)
		}
	}
	group, gctx := errgroup.WithContext(ctx)
	group.Go(func() (err error) { r.Etcd, err = play(gctx, p.Etcd, r.Commands); return err })
	group.Go(func() (err error) { r.Tested, err = play(gctx, p.Tested, r.Commands); return err })
	if err := group.Wait(); err != nil {
		return nil, err
	}
	for i := range r.Commands {
		if r.Etcd[i] != r.Tested[i] || strings.Contains(r.Etcd[i], "BREACH") {
			r.At, r.Step = i, stepOf[i]
			break
		}
	}
	return r, nil
}

func play(ctx context.Context, start Start, commands []string) ([]string, error) {
	server, stop, err := start(ctx)
	if err != nil {
		return nil, err
	}
	defer stop()
	player, err := script.Open(ctx, server)
	if err != nil {
		return nil, err
	}
	defer player.Close()
	answers := make([]string, 0, len(commands))
	for _, c := range commands {
		answer, err := player.Do(ctx, c)
		if err != nil {
			return nil, fmt.Errorf("differ: %s: %w", c, err)
		}
		answers = append(answers, answer)
	}
	return answers, nil
}

// Script formats the result as a script with etcd's answers. A different answer from the server under test appears as a comment.
func (r *Result) Script() string {
	var out strings.Builder
	for i, c := range r.Commands {
		if r.Etcd[i] != r.Tested[i] {
			out.WriteString("# The server under test answers the next command differently:\n")
			for _, line := range differing(r.Etcd[i], r.Tested[i]) {
				out.WriteString("#   " + line + "\n")
			}
		}
		fmt.Fprintf(&out, "%s\n----\n%s\n", c, r.Etcd[i])
		if i == r.At {
			break
		}
	}
	return out.String()
}

// differing returns up to 20 numbered lines of got that differ from want.
func differing(want, got string) []string {
	w, g := strings.Split(want, "\n"), strings.Split(got, "\n")
	var lines []string
	for i := range max(len(w), len(g)) {
		a, b := lineAt(w, i), lineAt(g, i)
		if a == b {
			continue
		}
		lines = append(lines, fmt.Sprintf("line %d: %s", i+1, b))
		if len(lines) == 20 {
			return append(lines, "and more")
		}
	}
	return lines
}

func lineAt(lines []string, i int) string {
	if i < len(lines) {
		return lines[i]
	}
	return "(no line)"
}
