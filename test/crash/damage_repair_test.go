package crash

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// repairLine is a line of keelson repair --json: an item, or the summary.
type repairLine struct {
	Outcome, Key, Verdict string
	Revision              int64
	Until                 int64 `json:"until_revision"`
	Loses                 bool  `json:"loses_data"`
}

// repairReport has the items, and then the summary.
type repairReport []repairLine

func parseRepair(output string) (r repairReport) {
	for text := range strings.Lines(output) {
		if line := (repairLine{}); json.Unmarshal([]byte(text), &line) == nil {
			r = append(r, line)
		}
	}
	return r
}

func (r repairReport) summary() repairLine {
	if len(r) == 0 {
		return repairLine{}
	}
	return r[len(r)-1]
}

// names reports whether the report announces that a key may differ: by its name, or by a revision that changed it.
func (r repairReport) names(key string, t truth) bool {
	return slices.ContainsFunc(r, func(l repairLine) bool {
		if l.Outcome != "unknown" {
			return l.Key == key && l.Outcome != "mended"
		}
		return slices.ContainsFunc(t.since(l.Revision-1), func(e *mvccpb.Event) bool {
			return string(e.Kv.Key) == key && (l.Until == 0 || e.Kv.ModRevision <= l.Until)
		})
	})
}

// repair runs keelson repair on the damaged files, in half of the cases with a snapshot. It returns a word for the result.
func (c *trial) repair(ctx context.Context) string {
	args := []string{"repair", "--json"}
	if c.rng.IntN(2) == 0 {
		args = append(args, "--from="+c.snapshot)
	}
	c.damaged().write(c.t, c.srv.DataDir)
	planned, _ := c.command(ctx, args...)
	if !maps.EqualFunc(readImage(c.t, c.srv.DataDir), c.damaged(), bytes.Equal) {
		c.fault("keelson repair changed the files without --apply")
	}
	output, applied := c.command(ctx, append(args, "--apply")...)
	defer func() {
		if c.t.Failed() {
			c.t.Logf("keelson %s --apply:\n%.3000s", args, output)
		}
	}()
	plan, report := parseRepair(planned), parseRepair(output)
	switch {
	case !applied && plan.summary().Verdict == "":
		c.wantAdvice("keelson repair", output)
		return "impossible"
	case report.summary().Verdict != "repaired" || !slices.Equal(plan[:max(len(plan)-1, 0)], report[:len(report)-1]):
		c.fault("keelson repair does not repair as it has announced:\n%.1500s", planned)
		return "failed"
	}
	if out, sound := c.command(ctx, "check"); !sound {
		c.fault("keelson check after the repair: %.1000s", out)
	}
	served := c.serve(ctx, func(ctx context.Context, client *api) []failedRequest {
		for _, f := range c.readRepaired(ctx, client, report) {
			c.fault("after the repair, %s: %v", f.what, f.err)
			break
		}
		return nil
	})
	switch {
	case !served:
		c.fault("the server does not run after the repair")
	case report.summary().Loses:
		return "with a loss"
	}
	return "whole"
}

// readRepaired compares everything if the repair has lost nothing. Otherwise each key is right, or the report names it. Even then the
// key has a value that was once written to it.
func (c *trial) readRepaired(ctx context.Context, client *api, report repairReport) []failedRequest {
	all := c.truths[len(c.truths)-1]
	if !report.summary().Loses {
		c.possible = slices.DeleteFunc(slices.Clone(c.truths), func(t truth) bool {
			return !slices.ContainsFunc(report, func(l repairLine) bool { return l.Outcome == "unknown" && l.Revision == t.rev+1 })
		})
		c.possible = append(c.possible, all)
		return c.read(ctx, client)
	}
	root, err := client.login(ctx, "root")
	if err != nil {
		root = ctx // the users may be among the losses
	}
	got, err := client.Range(root, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	if err != nil {
		return []failedRequest{{what: "a list of everything", err: err}}
	}
	served := map[string]*mvccpb.KeyValue{}
	var failed []failedRequest
	wrong := func(key, how string) {
		failed = append(failed, failedRequest{what: "the key " + key, err: fmt.Errorf("%w: %s", errWrong, how)})
	}
	for _, kv := range got.Kvs {
		served[string(kv.Key)] = kv
		if !slices.ContainsFunc(all.events, func(e *mvccpb.Event) bool { return bytes.Equal(e.Kv.Key, kv.Key) && bytes.Equal(e.Kv.Value, kv.Value) }) {
			wrong(string(kv.Key), "its value was never written")
		}
	}
	for _, e := range all.events {
		switch key := string(e.Kv.Key); {
		case bytes.Equal(served[key].GetValue(), all.get(key).GetValue()):
		case !report.names(key, all):
			wrong(key, "it differs, and the report does not name it")
		case got.Header.Revision <= all.rev:
			wrong(key, "it differs, and the revision was not raised")
		}
	}
	return failed
}
