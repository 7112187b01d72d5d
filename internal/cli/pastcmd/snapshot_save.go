package pastcmd

import (
	"context"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/resolve"
	"github.com/keelson-io/keelson/internal/etcdclient"
)

// SnapshotSave is "keelson snapshot save".
var SnapshotSave = &command.Command{
	Name:    "snapshot save",
	Summary: "Save a snapshot of a running Keelson or etcd.",
	Examples: [2]string{
		"keelson snapshot save snapshot.db",
		"keelson snapshot save - > snapshot.db",
	},
	Usage: []string{"FILE [flags]"},
	Details: `The file is named FILE.part until it is complete and its sha256 is verified. A concurrent save to the same FILE is
refused.

If FILE is -, the snapshot goes to standard output. It is first verified in an unnamed temporary file in TMPDIR.

The command refuses a server that lags behind its cluster, or that cannot tell whether it lags. To save that server's data anyway,
give --lost-quorum.

Give one endpoint only. --command-timeout limits the whole download. The other flags and their environment variables are the same
as in etcdctl: ETCDCTL_ENDPOINTS, ETCDCTL_CACERT and so on.`,
	Needs:     "the FILE",
	MaxArgs:   1,
	Synonyms:  []string{"save"},
	NewRunner: func() command.Runner { return new(saveCommand) },
}

type saveCommand struct {
	file       string
	client     resolve.Client
	lostQuorum bool // accept a server that may lag behind its cluster
}

func (c *saveCommand) Define(f *command.Flags) {
	f.Own("--lost-quorum", lostQuorumHelp, &c.lostQuorum)
	f.Output("the file, its size and the server's version")
	c.client.Define(f)
}

func (c *saveCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	c.file = args[0]
	switch all := c.client.EndpointList(); {
	case c.file == standardOutput && command.IsTerminal(p.Stdout):
		return command.UsageError("standard output is a terminal: redirect it to a file, and give no -t to kubectl exec")
	case c.file == standardOutput && p.WantsJSON():
		return command.UsageError("standard output gets the snapshot: leave out -w json")
	case len(all) > 1:
		return command.UsageError("snapshot must be requested to one selected node, not multiple %v", all)
	}
	ctx, cancel := etcdclient.WithTimeout(ctx, c.client.CommandTimeout) // as in etcdctl, the whole snapshot is one answer
	defer cancel()
	s, err := c.download(ctx, p)
	if err != nil {
		// Detect a timeout by the clock, not by ctx.Err. The server has the same deadline, and may end the stream before ctx.Err is set.
		if end, ok := ctx.Deadline(); ok && !time.Now().Before(end) {
			err = fmt.Errorf("--command-timeout has passed: %w", err)
		}
		return err
	}
	if c.file == standardOutput {
		return nil
	}
	text := fmt.Sprintf("Snapshot saved at %s\n", c.file)
	if s.Version != "" {
		text += "Server version " + s.Version
	}
	return p.Result(map[string]any{"file": c.file, "size": s.Size, "version": s.Version}, text)
}

func (c *saveCommand) download(ctx context.Context, p *command.Program) (etcdclient.Snapshot, error) {
	conn, _, err := c.client.Connect(ctx)
	if err != nil {
		return etcdclient.Snapshot{}, err
	}
	defer conn.Close()
	bar := p.Progress()
	defer bar.Clear()
	to := saveOptions{path: c.file, lostQuorum: c.lostQuorum, bar: bar}
	if c.file == standardOutput {
		return saveToStream(ctx, conn, p.Stdout, to)
	}
	return save(ctx, conn, to)
}

const lostQuorumHelp = "save the server's data even if it lags or has no leader"

// standardOutput is the FILE that stands for standard output.
const standardOutput = "-"
