package membercmd

import (
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/resolve"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// acceptLostWrites ends writes_lost, and reports whether the member had that condition. This gives up no data, so it comes first.
// The server need not run.
func (o *memberAcceptCommand) acceptLostWrites(p *command.Program) (found bool, _ error) {
	err := resolve.For(p.Flags).InDataDir(o.dataDir, func(dir string) error {
		there, _ := datadir.Exists(datadir.Lost.In(dir)) // the order reports a directory that is out of reach
		if found = there && dir != ""; !found {
			return nil
		}
		return o.endLoss(p, dir)
	})
	return found, err
}

func (o *memberAcceptCommand) endLoss(p *command.Program, dir string) error {
	if o.dryRun {
		return p.Result(map[string]any{"changed": false, "state": "the Raft log has lost acknowledged writes"},
			"The Raft log has lost acknowledged writes. This would clear the condition writes_lost, and leave the data unchanged. Nothing was changed.")
	}
	if err := datadir.Remove(datadir.Lost.In(dir)); err != nil {
		return err
	}
	return p.Result(map[string]any{"changed": true}, "the condition writes_lost is cleared, and the data is unchanged.\n"+
		"If the member is also superseded or damaged, repeat the command to discard its data")
}
