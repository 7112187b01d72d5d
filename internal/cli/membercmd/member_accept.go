package membercmd

import (
	"context"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// MemberAccept is "keelson member accept".
var MemberAccept = &command.Command{
	Name:    "member accept",
	Summary: "Accept a loss: let a superseded member discard its data and rejoin, or clear writes_lost.",
	Examples: [2]string{
		"keelson member accept --local --dry-run",
		"keelson member accept --data-dir /var/lib/keelson",
	},
	Usage: []string{"[--local | --data-dir DIR] [--dry-run]"},
	Details: `A member is superseded if its history has diverged from the cluster's, so that it may have writes that the cluster
lacks. The member's log says so. Run the command on that member's machine, while its server is running. In Kubernetes:

  kubectl exec POD -- keelson member accept

The command also discards a server's data if that server reports the condition damaged_member.

The server renames its directory "member" to "member.removed", and rejoins the cluster. It refuses if none of its peers has a
leader. To keep this server's data instead, see 'keelson member recover'.

If the server has the condition writes_lost, the command only clears that condition, and changes no data.

The command needs write permission on the data directory. It needs no password.`,
	NewRunner: func() command.Runner { return new(memberAcceptCommand) },
}

type memberAcceptCommand struct{ memberOrder }

func (o *memberAcceptCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	if found, err := o.acceptLostWrites(p); found || err != nil {
		return err
	}
	if o.dryRun {
		return o.preview(ctx, p, datadir.Accept, "This would set its data aside in member.removed, and discard the writes that only it has.")
	}
	switch err := o.call(ctx, p.Flags, datadir.Accept.Give); {
	case errors.Is(err, datadir.ErrNoServer):
		return fmt.Errorf("%w.\nRun the command on the machine of the server whose log has the condition superseded or damaged_member, while that server runs", err)
	case err != nil:
		return err
	}
	return p.Result(map[string]any{"changed": true},
		"the server discards its history. It sets its data aside in member.removed, and joins the cluster.\n"+
			"Follow that in its log, or with keelson member list")
}
