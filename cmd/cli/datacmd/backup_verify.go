package datacmd

import (
	"cmp"
	"context"
	"fmt"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
)

// BackupVerify is "keelson backup verify".
var BackupVerify = &command.Command{
	Name:    "backup verify",
	Summary: "Verify that the backups in a destination can be restored.",
	Examples: [2]string{
		"keelson backup verify --from /mnt/backups",
		"keelson backup verify --from s3://backups/shop --endpoints 127.0.0.1:2379",
	},
	Usage: []string{"--from BACKUP [--endpoints URL] [flags]", "--local [flags]"},
	Details: `A continuous backup consists of bases (full copies of the keys) and a log of changes. The command reads every file,
checks that the files form an unbroken chain, and replays the log. It checks that each base matches the result of the replay at
that point. It also checks the SHA-256 of every snapshot, unless --timeline is given. It changes no backup, and the server may keep
running.

If a file is damaged, or the keys differ from the server's, the command leaves a small mark in the destination, so that 'keelson
status' reports that too. It removes the mark when the fault is gone. If it cannot write to the destination, it only warns.

With --local, --endpoints or ETCDCTL_ENDPOINTS, the command first waits until the backup has the server's newest write, and fails
if that takes longer than --max-lag. It then compares the keys at the backup's newest revision with the server's keys.

The exit code is 0 if the backup passes (with --checksums-only: passes those checks), 1 if it does not, and 2 for wrong usage.`,
	Synonyms:  []string{"verify"},
	NewRunner: func() command.Runner { return new(verifyCommand) },
}

type verifyCommand struct {
	source resolve.Source
	client resolve.Client
	opts   audit.VerifyOptions
}

func (c *verifyCommand) Define(f *command.Flags) {
	c.source.DefineToRead(f)
	c.source.DefineChoice(f, "check only this timeline")
	f.Own("--checksums-only", "check only the checksums and the chain. This needs no decryption key, but does not prove that a restore works", &c.opts.ChecksumsOnly)
	f.Own("--snapshots-only", "check only the snapshots, as for a server without a continuous backup", &c.opts.SnapshotsOnly)
	f.Own("--max-lag DURATION", "how far the backup may lag behind the server; about two backup intervals if not given", &c.opts.MaxLag)
	f.Output("an object for each line, and one for the verdict")
	c.client.Define(f)
}

// complete checks the flags, and fills in c.opts.
func (c *verifyCommand) complete(f *command.Flags) (err error) {
	o := &c.opts
	o.Timeline = c.source.Timeline
	named := c.client.GivenFlag() != "" || f.Given("max-lag") // any of these flags asks for the comparison
	implied := resolve.For(f).Local() || f.InEnviron("endpoints")
	if (named || implied && !o.ChecksumsOnly) && c.client.Endpoints != "" {
		o.Connect = c.client.Connect
	}
	switch {
	case f.Given("max-lag") && (o.MaxLag <= 0 || o.Timeline != ""):
		return command.UsageError("--max-lag must be positive, and cannot be used with --timeline")
	case o.SnapshotsOnly && (f.Given("timeline") || f.Given("backup-store")):
		return command.UsageError("--timeline and --backup-store name a continuous backup: leave out --snapshots-only")
	case o.ChecksumsOnly && (o.Connect != nil || f.Given("backup-identity-file")):
		return command.UsageError("--checksums-only reads no keys and values: give it no --backup-identity-file and no server")
	case o.ChecksumsOnly:
		c.source.Server.BackupIdentityFile = ""
	}
	if o.Place, err = c.source.Open(); err != nil {
		return err
	}
	o.Store = c.source.Store
	if !o.ChecksumsOnly {
		o.Identities, err = c.source.Identities()
	}
	return err
}

func (c *verifyCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	if err := c.complete(p.Flags); err != nil {
		return err
	}
	out, meter := &verifyOutput{p.Printer(), p}, p.Progress().Meter(display.Bytes)
	c.opts.Observer = out
	c.opts.Machine = p.Machine
	c.opts.Progress = func(done, total int64) { meter("reading the backup", done, total) }
	r, err := audit.Verify(ctx, c.opts)
	if err != nil {
		return err
	}
	out.Print(r, "", c.conclusion(r))
	if r.Verdict == audit.Faulty || r.Verdict == audit.Unproved {
		return cmp.Or(out.Err, command.ErrReported)
	}
	return out.Err
}

func (c *verifyCommand) conclusion(r audit.VerifyResult) string {
	const unchecked = "Nothing shows that the entries can be decrypted and replayed, or that the bases equal the log."
	switch {
	case r.Faults > 0:
		return fmt.Sprintf("NOT PROVED: the backup has %s.", human.Count(r.Faults, "fault"))
	case r.Locked != nil:
		return fmt.Sprintf("NOT PROVED: the checksums and the chain are right, but %v.\n%s\nWithout the key, use --checksums-only.", source.Explain(r.Locked), unchecked)
	case r.Server == audit.Different:
		return "NOT PROVED: the backup can be restored, but it differs from the server."
	case r.Server == audit.Failed:
		return "NOT PROVED: the backup can be restored, but it could not be compared with the server."
	case r.Server == audit.Ahead:
		return "NOT PROVED: the backup can be restored, but it lags too far behind the server."
	case r.Verdict == audit.Checksums:
		return "The checksums and the chain are right. That does not prove that a restore works.\n" + unchecked
	case c.opts.SnapshotsOnly:
		return human.Agree(r.Snapshots, "snapshot is", "snapshots are") + " whole."
	case r.Server == audit.Equal:
		return "The backup of store " + r.Store + " is proved. At its newest revision it equals the server."
	}
	return "The backup of store " + r.Store + " is proved. To see whether it has the server's newest writes, give --endpoints."
}

// verifyOutput is the audit.VerifyObserver that prints.
type verifyOutput struct {
	display.Printer
	program *command.Program
}

func (o *verifyOutput) Status(text string) { o.Bar.Set(text) }

func (o *verifyOutput) Note(text string) { o.program.Note(text) }

func (o *verifyOutput) Compared(k audit.Comparison) { o.Print(k, "server: "+human.Escape(k.Text)) }

func (o *verifyOutput) Snapshot(s audit.VerifiedSnapshot) {
	text := "its SHA-256 is right"
	if !s.Checked {
		text = "its contents are not checked without its key"
	}
	o.Print(s, fmt.Sprintf("snapshot %s: %s", s.Name, text))
}

func (o *verifyOutput) Timeline(v *archive.Findings) {
	t, id := v.Timeline, v.Timeline.ID.String()
	line := fmt.Sprintf("timeline %s: read %s, %s", id, human.Count(t.Objects, "object"), display.Bytes(t.Bytes))
	if v.Compared > 0 {
		line += "; " + human.Agree(v.Compared, "base equals", "bases equal") + " the replay"
	}
	if len(v.Stretches) == 0 {
		line += "; none of its moments can be restored"
	}
	if v.Unused > 0 {
		line += "; " + human.Agree(v.Unused, "object belongs", "objects belong") + " to no span"
	}
	o.Print(struct {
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
		o.Print(struct {
			Timeline string `json:"timeline"`
			spanJSON
			Proved bool `json:"proved"`
		}{id, spanJSON{newPointJSON(s.First), newPointJSON(s.Last)}, s.Replayed}, fmt.Sprintf("%s: %s to %s", label, s.First, s.Last))
	}
}

func (o *verifyOutput) Fault(timeline string, err error) {
	o.Print(struct {
		Timeline string `json:"timeline,omitempty"`
		Fault    string `json:"fault"`
	}{timeline, err.Error()}, "fault: "+human.Escape(err.Error()))
}
