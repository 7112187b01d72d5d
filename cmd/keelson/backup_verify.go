package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"slices"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/archive"
	"github.com/keelson-io/keelson/internal/base/rpctext"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/server/config"
)

// verifyCommand implements "keelson backup verify".
type verifyCommand struct {
	opts          config.Options // only the options of the source are used
	source        *source
	client        clientOptions
	compare       bool // a server was named
	checksumsOnly bool
	snapshotsOnly bool
	identities    []age.Identity
	maxLag        time.Duration
	out           printer

	// served is the revision that the server had at servedAt.
	served   int64
	servedAt time.Time

	result verifyResult
	locked error // the first block that could not be decrypted
}

// verifyResult is the last line of the output as JSON.
type verifyResult struct {
	// Verdict is proved, checksums, unproved or faulty.
	Verdict string `json:"verdict"`
	Store   string `json:"store"`
	Faults  int    `json:"faults"`
	// Snapshots counts those without a fault.
	Snapshots int `json:"snapshots,omitempty"`
	// Server is equal, different, ahead, failed or not compared. With snapshots alone it is recent in place of equal.
	Server string `json:"server"`
}

const verifyUsage = `Usage:

  keelson backup verify (--backup-dir DIR | --backup-s3-bucket NAME) [--endpoints URL] [flags]

Prove that a continuous backup can be restored. The command reads every object, checks the chain, replays the log, and
checks that each base equals the replay up to it. It also checks the SHA-256 of every snapshot in the place, unless --timeline is
given. It changes nothing, and the server may go on.

With --endpoints or ETCDCTL_ENDPOINTS it also compares the keys at the backup's newest revision with those of the server.
It then waits until the backup has the server's newest write, and fails if that takes longer than --max-lag.

The exit code is 0 if the backup is proved, or has passed --checksums-only. It is 1 if not, and 2 for wrong usage.

`

func (p *program) backupVerify(ctx context.Context, args []string) error {
	c, err := p.parseVerify(args)
	if err != nil {
		return err
	}
	defer c.out.bar.clear()
	if c.identities, err = c.source.identities(); err != nil {
		return err
	}
	catalog, err := c.source.catalog(ctx, p)
	if err != nil {
		return err
	}
	snapshots, err := c.listSnapshots(ctx)
	if err != nil {
		return err
	}
	c.result.Server = "not compared"
	switch {
	case !c.snapshotsOnly:
		err = c.verifyContinuous(ctx, p, catalog)
		if errors.Is(err, archive.ErrNoBackup) && len(snapshots) > 0 {
			err = fmt.Errorf("%w. --snapshots-only checks the snapshots there", err)
		}
	case len(snapshots) == 0:
		err = fmt.Errorf("there is no snapshot in %s", c.source)
	case c.compare:
		err = c.compareSnapshots(ctx, snapshots)
	}
	if err == nil {
		err = c.verifySnapshots(ctx, snapshots)
	}
	if err != nil {
		return c.source.explain(err)
	}
	return c.conclude()
}

func (c *verifyCommand) verifyContinuous(ctx context.Context, p *program, catalog *archive.Catalog) error {
	st, err := catalog.Choose(c.opts.BackupStore)
	if err != nil {
		return err
	}
	c.result.Store = st.ID.String()
	if c.compare {
		c.compareWithServer(ctx, p, st) // first, because the server may soon compact that revision
	}
	meter := c.out.bar.meter(formatBytes)
	verdicts, err := st.Verify(ctx, archive.VerifyOptions{
		Timeline: c.source.timeline, Identities: c.identities, ChecksumsOnly: c.checksumsOnly,
		Progress: func(done, total int64) { meter("reading the backup", done, total) },
	})
	if err != nil {
		return c.source.explain(err)
	}
	for _, v := range verdicts {
		c.printVerdict(v)
	}
	if contested(st) && c.source.timeline == "" {
		c.fault("", c.source.explain(archive.ErrContested))
	}
	if !slices.ContainsFunc(verdicts, func(v *archive.Verdict) bool { return len(v.Stretches)+len(v.Faults) > 0 }) {
		c.fault("", errors.New("no moment can be restored: no base is complete"))
	}
	if c.result.Server == "equal" && c.source.timeline == "" {
		return c.awaitUploads(ctx, p, st)
	}
	return nil
}

func (p *program) parseVerify(args []string) (*verifyCommand, error) {
	c := &verifyCommand{opts: config.Default(), out: printer{stdout: p.stdout, bar: newProgressLine(p.stderr)}}
	f := p.flags(verifyUsage)
	c.source = definePlace(f, &c.opts)
	c.source.define("check only this timeline")
	f.own("--checksums-only", "check only the checksums and the chain. That needs no key, and is no proof", &c.checksumsOnly)
	f.own("--snapshots-only", "check only the snapshots, as for a server without a continuous backup", &c.snapshotsOnly)
	f.json("print JSON: an object for each line, and one for the verdict", &c.out.json)
	var own []string
	f.set.VisitAll(func(fl *flag.Flag) { own = append(own, fl.Name) })
	f.own("--max-lag DURATION", "how far the backup may lag behind the server; about two of its intervals if not given", &c.maxLag)
	c.client.define(f)
	if err := f.parseAlone(args); err != nil {
		return nil, err
	}
	if f.given("max-lag") && (c.maxLag <= 0 || c.source.timeline != "") {
		return nil, usageError("--max-lag must be positive, and cannot be used with --timeline")
	}
	if c.snapshotsOnly && (f.given("timeline") || f.given("backup-store")) {
		return nil, usageError("--timeline and --backup-store name a continuous backup: leave out --snapshots-only")
	}
	named := false // any of the client's flags asks for the comparison
	f.set.Visit(func(fl *flag.Flag) { named = named || !slices.Contains(own, fl.Name) })
	_, exported := f.environ["endpoints"]
	c.compare = (named || exported && !c.checksumsOnly) && c.client.endpoints != ""
	if c.checksumsOnly && (c.compare || f.given("backup-identity-file")) {
		return nil, usageError("--checksums-only reads no keys and values: give it no --backup-identity-file and no server")
	}
	if c.checksumsOnly {
		c.opts.BackupIdentityFile = ""
	}
	return c, c.source.require()
}

func (c *verifyCommand) printVerdict(v *archive.Verdict) {
	t, id := v.Timeline, v.Timeline.ID.String()
	line := fmt.Sprintf("timeline %s: read %s, %s", id, units.Count(t.Objects, "object"), formatBytes(t.Bytes))
	if v.Compared > 0 {
		line += "; " + units.Agree(v.Compared, "base equals", "bases equal") + " the replay"
	}
	if len(v.Stretches) == 0 {
		line += "; none of its moments can be restored"
	}
	if v.Unused > 0 {
		line += "; " + units.Agree(v.Unused, "object belongs", "objects belong") + " to no span"
	}
	c.out.print(struct {
		Timeline string `json:"timeline"`
		Objects  int    `json:"objects"`
		Size     int64  `json:"size"`
		Compared int    `json:"bases_compared"`
		Unused   int    `json:"unused_objects"`
	}{id, t.Objects, t.Bytes, v.Compared, v.Unused}, line)
	for _, s := range v.Stretches {
		label := "checksums only"
		if s.Replayed {
			label = "proved"
		}
		c.out.print(struct {
			Timeline string `json:"timeline"`
			spanJSON
			Proved bool `json:"proved"`
		}{id, spanJSON{newPointJSON(s.First), newPointJSON(s.Last)}, s.Replayed}, fmt.Sprintf("%s: %s to %s", label, s.First, s.Last))
	}
	for _, err := range v.Faults {
		c.fault(id, err)
	}
	c.locked = cmp.Or(c.locked, v.Locked)
}

func (c *verifyCommand) fault(timeline string, err error) {
	c.result.Faults++
	c.out.print(struct {
		Timeline string `json:"timeline,omitempty"`
		Fault    string `json:"fault"`
	}{timeline, err.Error()}, "fault: "+escapeControls(err.Error()))
}

// compareWithServer prints the result of the comparison. A failure does not end the command.
func (c *verifyCommand) compareWithServer(ctx context.Context, p *program, st *archive.Store) {
	k, err := c.compareKeys(ctx, p, st)
	if err != nil {
		k = comparison{Outcome: "failed", Text: "the comparison failed: " + rpctext.Plain(c.source.explain(err).Error())}
	}
	c.result.Server = k.Outcome
	c.out.print(k, "server: "+escapeControls(k.Text))
}

// conclude prints the verdict, and returns errFindings unless all that was asked for has passed.
func (c *verifyCommand) conclude() error {
	const unchecked = "Nothing shows that the entries can be decrypted and replayed, or that the bases equal the log."
	r, text, err := &c.result, "", error(errFindings)
	switch {
	case r.Faults > 0:
		r.Verdict, text = "faulty", fmt.Sprintf("NOT PROVED: the backup has %s.", units.Count(r.Faults, "fault"))
	case c.locked != nil:
		r.Verdict, text = "unproved", fmt.Sprintf("NOT PROVED: the checksums and the chain are right, but %v.\n%s\nWithout the key, use --checksums-only.", c.source.explain(c.locked), unchecked)
	case r.Server == "different":
		r.Verdict, text = "unproved", "NOT PROVED: the backup can be restored, but it differs from the server."
	case r.Server == "failed":
		r.Verdict, text = "unproved", "NOT PROVED: the backup can be restored, but it could not be compared with the server."
	case r.Server == "ahead":
		r.Verdict, text = "unproved", "NOT PROVED: the backup can be restored, but it lags too far behind the server."
	case c.checksumsOnly:
		r.Verdict, text, err = "checksums", "The checksums and the chain are right. That is no proof.\n"+unchecked, nil
	case c.snapshotsOnly:
		r.Verdict, text, err = "proved", units.Agree(r.Snapshots, "snapshot is", "snapshots are")+" whole.", nil
	case r.Server == "equal":
		r.Verdict, text, err = "proved", "The backup of store "+r.Store+" is proved. At its newest revision it equals the server.", nil
	default:
		r.Verdict, text, err = "proved", "The backup of store "+r.Store+" is proved. To see whether it has the server's newest writes, give --endpoints.", nil
	}
	c.out.print(r, "", text)
	return cmp.Or(c.out.err, err)
}
