package datacmd

import (
	"context"
	"fmt"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/datastore"
)

// warnOfMember names the states of a member that an older version does not know.
func (c *downgradeCommand) warnOfMember(ctx context.Context, p *command.Program, log datastore.Log) error {
	member, ok := log.(*raft.Log)
	if !ok {
		return nil
	}
	why, err := datastore.WhyWithheld(c.opts.DataDir)
	if err != nil {
		return err
	}
	if why != "" {
		fmt.Fprintf(p.Stderr, "warning: %s. An older version may ignore that, and serve old data. First start this version with --peers, and follow its log.\n", why)
	}
	ix, err := datastore.LoadMembers(ctx, member)
	if err != nil {
		return err
	}
	self, _ := member.Identity()
	for _, id := range datastore.Absent(member, ix) {
		if id != self.Member {
			fmt.Fprintf(p.Stderr, "warning: this member of a pair has taken over from %s, and may have the only copy of the newest writes. "+
				"A version without --witness serves nobody until %[1]s runs too. First make the pair whole with this version, and then take one member at a time.\n",
				printable.Name(ix.MemberByID(id).Name))
		}
	}
	return nil
}
