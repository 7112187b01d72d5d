package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/internal/selfmanage"
)

const memberAcceptUsage = `Usage:

  keelson member accept [--data-dir DIR]

Give up the writes of a superseded member, so that it joins the cluster that serves. A member is superseded if its cluster
has gone on with another history, and the member may have writes which that history lacks. Its log then says so. Run the
command beside that server, while it runs. In Kubernetes:

  kubectl exec POD -- keelson member accept

The command also gives up the data of a server with the condition damaged_member.

The server renames the directory member to member.removed, and joins anew. It refuses while no peer has a leader.
To keep this server's data instead, see 'keelson member recover'.

The command needs the right to write the data directory, and no password.

`

func (p *program) memberAccept(ctx context.Context, args []string) error {
	var o memberOrder
	f := p.flags(memberAcceptUsage)
	o.define(f)
	if err := f.parseAlone(args); err != nil {
		return err
	}
	switch err := o.give(ctx, selfmanage.Accept); {
	case errors.Is(err, selfmanage.ErrNoServer):
		return fmt.Errorf("%w.\nRun the command beside the server whose log has the condition superseded or damaged_member, while that server runs", err)
	case err != nil:
		return err
	}
	_, err := fmt.Fprint(p.stdout, "the server gives up its history. It sets its data aside in member.removed, and joins the cluster.\n"+
		"Follow that in its log, or with keelson member list\n")
	return err
}
