package membercmd

import (
	"context"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/storage/datadir"
)

// MemberAccept is "keelson member accept".
var MemberAccept = &command.Command{
	Name:    "member accept",
	Summary: "Give up the writes of a superseded member, so that it joins the cluster that serves.",
	Examples: [2]string{
		"keelson member accept --local --dry-run",
		"keelson member accept --data-dir /var/lib/keelson",
	},
	Usage: []string{"[--local | --data-dir DIR] [--dry-run]"},
	Details: `A member is superseded if its cluster has gone on with another history, and the member may have writes which that history
lacks. Its log then says so. Run the command beside that server, while it runs. In Kubernetes:

  kubectl exec POD -- keelson member accept

The command also gives up the data of a server with the condition damaged_member.

The server renames the directory member to member.removed, and joins anew. It refuses while no peer has a leader. To keep
this server's data instead, see 'keelson member recover'.

If the server has the condition writes_lost, the command only ends that condition, and changes no data.

The command needs the right to write the data directory, and no password.`,
	NewRunner: func() command.Runner { return new(memberAcceptCommand) },
}

type memberAcceptCommand struct{ memberOrder }

func (o *memberAcceptCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	if found, err := o.acceptLostWrites(p); found || err != nil {
		return err
	}
	if o.dryRun {
		return o.preview(ctx, p, datadir.Accept, "This would set its data aside in member.removed, and give up the writes that only it has.")
	}
	switch err := o.call(ctx, p.Flags, datadir.Accept.Give); {
	case errors.Is(err, datadir.ErrNoServer):
		return fmt.Errorf("%w.\nRun the command beside the server whose log has the condition superseded or damaged_member, while that server runs", err)
	case err != nil:
		return err
	}
	return p.Result(map[string]any{"changed": true},
		"the server gives up its history. It sets its data aside in member.removed, and joins the cluster.\n"+
			"Follow that in its log, or with keelson member list")
}
