// Command usage measures what the counters of "keelson top" and 1,000 quotas cost, and how fast "keelson top --once" and "keelson size"
// answer on a million keys. It needs the go command, to read the profiles.
//
//	go run ./usage -keelson ../../.build/bin/keelson -before OLD_BINARY
//
// The servers take turns, and all of them are profiled, so their rates can be compared. A share counts each sample whose stack has
// a function or a file that matches. It leaves out the collection of that code's garbage, which shows only in the rates.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"slices"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/test/bench/load"
	"github.com/keelson-io/keelson/test/bench/server"
)

// These patterns match the code of the counters and of the quotas. The second also matches the check of the whole store's quota.
const (
	counters = `/server/usage|/etcdv3/usage\.go$`
	quotas   = `/server/quota|quota\w*\.go$|/mvcc/use\.go$`
)

var (
	keelson = flag.String("keelson", "", "the executable to measure")
	before  = flag.String("before", "", "the executable of the version before")
	scale   = flag.Float64("scale", 1, "multiplies durations, and the numbers of keys and quotas")
	rounds  = flag.Int("rounds", 2, "how often each rate is measured")
	parent  = flag.String("dir", ".", "a directory on the disk to measure. A new directory in it keeps the profiles and the logs")
)

func main() {
	flag.Parse()
	debug.SetGCPercent(400)
	ctx, cancel := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx)
	cancel()
	if err != nil {
		fmt.Fprintln(os.Stderr, "usage:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context) error {
	if *keelson == "" || *before == "" || *scale <= 0 || flag.NArg() > 0 {
		return errors.New("-keelson and -before are needed, and -scale must be positive")
	}
	for _, path := range []*string{keelson, before, parent} {
		var err error
		if *path, err = filepath.Abs(*path); err != nil {
			return err
		}
	}
	dir, err := os.MkdirTemp(*parent, "usage-")
	if err != nil {
		return err
	}
	fmt.Println("The profiles and logs are in", dir)
	data := filepath.Join(dir, "data")
	defer os.RemoveAll(data)
	specs := server.Specs("", "")
	r := load.Run{
		Spec:  specs[slices.IndexFunc(specs, func(s server.Spec) bool { return s.Name == server.Keelson })],
		Scale: *scale, Connections: load.Connections, Values: load.NewValues(), Log: slog.Default(),
		Dir: data, Keep: data, LogFile: filepath.Join(dir, "server.log"),
	}
	for round := range *rounds {
		for _, what := range []string{"creates", "gets"} {
			if err := compare(ctx, r, what, round); err != nil {
				return err
			}
		}
	}
	r.Spec.Binary = *keelson
	answers, err := load.Answers(ctx, &r)
	for _, a := range answers {
		fmt.Printf("%d keys  %-10s  %8v  slowest put %v\n", a.Keys, a.Command, a.Took.Round(time.Millisecond), a.SlowestPut.Round(10*time.Microsecond))
	}
	return err
}

// compare prints the rate of the version before, and that of this version with quotas. It also prints the shares of the latter's profile.
func compare(ctx context.Context, r load.Run, what string, round int) error {
	l := load.Rate{Gets: what == "gets", Namespaces: max(1, int(1000**scale))}
	var rates [2]float64
	var profiles [2]string
	for turn := range 2 {
		i := (round + turn) % 2
		r.Spec.Binary, l.Quotas = []string{*before, *keelson}[i], i == 1
		r.Profile = filepath.Join(filepath.Dir(r.Dir), fmt.Sprintf("%s-%s-%d.pprof", what, []string{"before", "now"}[i], round+1))
		rate, err := l.Do(ctx, &r)
		if err := errors.Join(err, os.RemoveAll(r.Dir)); err != nil {
			return fmt.Errorf("%s on %s: %w", what, r.Spec.Binary, err)
		}
		rates[i], profiles[i] = rate, r.Profile
	}
	line := fmt.Sprintf("%-7s  before %6.0f/s  with %d quotas %6.0f/s (%+.1f %%)  of the profile:", what, rates[0], l.Namespaces, rates[1], 100*(rates[1]/rates[0]-1))
	for _, part := range [][2]string{{"counters", counters}, {"quotas", quotas}, {"both", counters + "|" + quotas}} {
		percent, err := share(ctx, profiles[1], part[1])
		if err != nil {
			return err
		}
		line += fmt.Sprintf("  %s %s %%", part[0], percent)
	}
	fmt.Println(line)
	return nil
}

// share returns the percentage of a profile's samples that match a pattern.
func share(ctx context.Context, profile, pattern string) (string, error) {
	output, err := exec.CommandContext(ctx, "go", "tool", "pprof", "-top", "-nodefraction=0", "-focus="+pattern, profile).CombinedOutput()
	found := regexp.MustCompile(`accounting for \S+, ([\d.]+)% of`).FindSubmatch(output)
	if err != nil || found == nil {
		return "", fmt.Errorf("go tool pprof has shown no share (error %v):\n%s", err, output)
	}
	return string(found[1]), nil
}
