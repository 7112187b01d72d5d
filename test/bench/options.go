package main

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/test/bench/load"
	"github.com/keelson-io/keelson/test/bench/report"
	"github.com/keelson-io/keelson/test/bench/server"
)

var errUsage = errors.New("wrong usage")

// options holds the parsed command line.
type options struct {
	// root is the repository's root. The paths of binaries (.build/bin), results (.build/bench) and the page are relative to it.
	root string
	// rounds is the number of rounds. Each round runs every load on every server. 0: as many as the page needs of each table.
	rounds int
	// scale multiplies durations and numbers of keys.
	scale float64
	// flashTime is how long the table "flash" counts writes.
	flashTime time.Duration
	// connections is how many connections the clients of a load share.
	connections int
	// profile is the directory for the servers' CPU profiles. Empty: no profiles.
	profile string
	// tables are the selected tables, reduced to the selected loads and servers. Empty tables are dropped.
	tables []report.Table
	// complete is true if each selected table runs with the default settings, and with at least the page's loads, servers and rounds.
	// Only a complete run updates the page.
	complete bool
}

func (o options) roundsOf(t report.Table) int { return cmp.Or(o.rounds, t.Rounds()) }

func parse(args []string) (options, error) {
	var o options
	flags := flag.NewFlagSet("bench", flag.ContinueOnError)
	flags.StringVar(&o.root, "root", ".", "the repository's root")
	flags.IntVar(&o.rounds, "rounds", 0, "how often each load runs on each server (default 3, and 1 in the tables large, kube, backup, host, flash and flash-kine)")
	all := flags.Bool("all", false, "also run the loads and servers that the page does not show")
	flags.Float64Var(&o.scale, "scale", 1, "multiplies durations and numbers of keys, for a quick look")
	flags.DurationVar(&o.flashTime, "flash-time", load.FlashTime, "how long the tables flash and flash-kine count writes")
	flags.IntVar(&o.connections, "connections", load.Connections, "how many connections the clients of a load share")
	flags.StringVar(&o.profile, "profile", "", "directory for CPU profiles of etcd and keelson during each load")
	tables := flags.String("table", "", "comma-separated tables, of sqlite, postgres, raft, large, kube, disk, start, objects, backup, host, flash, flash-kine, far-raft, far-postgres, apiserver, apiserver-raft, move, millions and growth (default all but the last two)")
	keelson := flags.String("keelson", "", "another executable than .build/bin/keelson to measure as Keelson")
	against := flags.String("against", "", "a second keelson executable: compare Keelson with it, and with no other server")
	also := flags.String("also", "", "a second keelson executable: measure it beside the other servers")
	only := flags.String("only", "", "comma-separated loads (default those of the page)")
	servers := flags.String("servers", "", "comma-separated servers (default those of the page)")
	if err := flags.Parse(args); err != nil {
		return o, err
	}
	noRounds := false
	flags.Visit(func(f *flag.Flag) { noRounds = noRounds || f.Name == "rounds" && o.rounds < 1 })
	if flags.NArg() > 0 || noRounds || o.scale <= 0 || o.connections < 1 {
		return o, fmt.Errorf("%w: no arguments, at least one round and one connection, and a scale above 0", errUsage)
	}
	if o.flashTime <= 0 || o.flashTime > load.MaxFlashTime {
		return o, fmt.Errorf("%w: -flash-time must be above 0, and at most %v", errUsage, load.MaxFlashTime)
	}
	var err error
	if o.root, err = filepath.Abs(o.root); err != nil {
		return o, fmt.Errorf("find the repository: %w", err)
	}
	if o.profile != "" {
		if o.profile, err = filepath.Abs(o.profile); err != nil {
			return o, fmt.Errorf("find the directory for profiles: %w", err)
		}
	}
	self, err := os.Executable()
	if err != nil {
		return o, fmt.Errorf("find the bench's own executable: %w", err)
	}
	o.tables, err = choose(report.Tables(filepath.Join(o.root, ".build", "bin"), self), *tables, func(t report.Table) string { return t.Name })
	if err != nil {
		return o, fmt.Errorf("-table: %w", err)
	}
	if *tables == "" {
		o.tables = slices.DeleteFunc(o.tables, func(t report.Table) bool { return t.OnRequest })
	}
	if err := o.replaceKeelson(*keelson); err != nil {
		return o, err
	}
	if err := o.compareWith(*against); err != nil {
		return o, err
	}
	for i := range o.tables {
		t := &o.tables[i]
		if !*all && *only == "" {
			t.KeepShownLoads()
		}
		if !*all && *servers == "" && *against == "" {
			t.KeepShownServers()
		}
	}
	if err := o.narrow(*only, *servers); err != nil {
		return o, err
	}
	if err := o.addOther(*also); err != nil {
		return o, err
	}
	tooFew := slices.ContainsFunc(o.tables, func(t report.Table) bool { return o.roundsOf(t) < t.Rounds() })
	o.complete = *only == "" && *servers == "" && o.scale == 1 && !tooFew && o.profile == "" &&
		o.connections == load.Connections && o.flashTime == load.FlashTime && *keelson == "" && *against == "" && *also == ""
	return o, nil
}

// replaceKeelson makes all Keelson servers use the executable at path. An empty path changes nothing.
func (o *options) replaceKeelson(path string) error {
	if path == "" {
		return nil
	}
	path, err := filepath.Abs(path)
	if err != nil {
		return fmt.Errorf("find the executable to measure: %w", err)
	}
	for _, t := range o.tables {
		for i := range t.Servers {
			if filepath.Base(t.Servers[i].Binary) == "keelson" {
				t.Servers[i].Binary = path
			}
		}
	}
	return nil
}

// compareWith reduces each table to Keelson and the executable at path, which gets the same flags and becomes the reference.
// The floors do not apply to that pair, and are dropped. An empty path changes nothing.
func (o *options) compareWith(path string) error {
	if path == "" {
		return nil
	}
	path, err := filepath.Abs(path)
	if err != nil {
		return fmt.Errorf("find the executable to compare with: %w", err)
	}
	for i := range o.tables {
		t := &o.tables[i]
		ours := t.Servers[slices.IndexFunc(t.Servers, func(s server.Spec) bool { return s.Name == t.Ours })]
		other := ours
		other.Name, other.Title, other.Binary = server.Other, server.Other, path
		t.Servers, t.Floors = []server.Spec{other, ours}, nil
		t.Reference, t.ReferenceTitle = server.Other, ""
	}
	return nil
}

// addOther adds the executable at path to each table, with Keelson's flags. An empty path changes nothing.
func (o *options) addOther(path string) error {
	if path == "" {
		return nil
	}
	path, err := filepath.Abs(path)
	if err != nil {
		return fmt.Errorf("find the second executable: %w", err)
	}
	for i := range o.tables {
		t := &o.tables[i]
		ours := slices.IndexFunc(t.Servers, func(s server.Spec) bool { return s.Name == t.Ours })
		if ours < 0 || t.Reference == server.Other {
			return fmt.Errorf("%w: -also needs the server %s, and cannot be combined with -against", errUsage, t.Ours)
		}
		other := t.Servers[ours]
		other.Name, other.Title, other.Binary = server.Other, server.Other, path
		t.Servers = slices.Insert(t.Servers, ours, other)
	}
	return nil
}

// narrow reduces each table to the listed loads and servers. Every name must occur in at least one table.
func (o *options) narrow(loads, servers string) error {
	loadName := func(l load.Load) string { return l.Name }
	specName := func(s server.Spec) string { return s.Name }
	var allLoads []load.Load
	var allSpecs []server.Spec
	for _, t := range o.tables {
		allLoads, allSpecs = append(allLoads, t.Loads...), append(allSpecs, t.Servers...)
	}
	if _, err := choose(allLoads, loads, loadName); err != nil {
		return fmt.Errorf("-only: %w", err)
	}
	if _, err := choose(allSpecs, servers, specName); err != nil {
		return fmt.Errorf("-servers: %w", err)
	}
	var kept []report.Table
	for _, t := range o.tables {
		t.Loads, t.Servers = listed(t.Loads, loads, loadName), listed(t.Servers, servers, specName)
		if len(t.Loads) > 0 && len(t.Servers) > 0 {
			kept = append(kept, t)
		}
	}
	o.tables = kept
	if len(kept) == 0 {
		return fmt.Errorf("%w: no table has one of these loads and one of these servers", errUsage)
	}
	return nil
}

// choose returns the items that are named in a comma-separated list. It rejects unknown names, which listed() ignores.
func choose[T any](all []T, list string, name func(T) string) ([]T, error) {
	var names []string
	for _, item := range all {
		names = append(names, name(item))
	}
	if list != "" {
		for w := range strings.SplitSeq(list, ",") {
			if !slices.Contains(names, w) {
				return nil, fmt.Errorf("%w: %q is none of %s", errUsage, w, strings.Join(names, ", "))
			}
		}
	}
	return listed(all, list, name), nil
}

// listed returns the items that are named in a comma-separated list, in their original order. An empty list selects all items.
func listed[T any](all []T, list string, name func(T) string) []T {
	if list == "" {
		return all
	}
	wanted := strings.Split(list, ",")
	var kept []T
	for _, item := range all {
		if slices.Contains(wanted, name(item)) {
			kept = append(kept, item)
		}
	}
	return kept
}
