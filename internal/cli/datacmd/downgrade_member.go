package datacmd

import (
	"context"
	"fmt"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/node/datastore"
)

// warnOfMember names the states of a member that an older version does not know.
func (c *downgradeCommand) warnOfMember(ctx context.Context, p *command.Program, log datastore.Log) error {
	if c.opts.Datastore != "" {
		return nil
	}
	dir, err := datastore.Dirs(&c.opts).Inspect()
	if err != nil {
		return err
	}
	if why := dir.WhyWithheld(); why != "" {
		fmt.Fprintf(p.Stderr, "warning: %s. An older version may ignore that, and serve old data. First start this version with --peers, and follow its log.\n", why)
	}
	partners, err := datastore.AbsentPartners(ctx, log)
	for _, name := range partners {
		fmt.Fprintf(p.Stderr, "warning: this member of a pair has taken over from %s, and may have the only copy of the newest writes. "+
			"A version without --witness serves no clients until %[1]s runs too. First get both members running with this version, and then downgrade one "+
			"member at a time.\n",
			printable.Name(name))
	}
	return err
}
