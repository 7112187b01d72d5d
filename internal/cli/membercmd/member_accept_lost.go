package membercmd

import (
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/storage/datadir"
)

// hasLostWrites reports whether the member has the condition writes_lost. Accepting that never gives up any data, so it comes first.
func (o *memberAcceptCommand) hasLostWrites() bool {
	there, _ := datadir.Exists(datadir.Lost.In(o.dataDir)) // the order reports a directory that is out of reach
	return there && o.dataDir != ""
}

// acceptLostWrites ends writes_lost. The server need not run.
func (o *memberAcceptCommand) acceptLostWrites(p *command.Program) error {
	if o.dryRun {
		return p.Result(map[string]any{"changed": false, "state": "the Raft log has lost acknowledged writes"},
			"The Raft log has lost acknowledged writes. This would end the condition writes_lost, and leave the data as they are. Nothing was changed.")
	}
	if err := datadir.Remove(datadir.Lost.In(o.dataDir)); err != nil {
		return err
	}
	return p.Result(map[string]any{"changed": true}, "the condition writes_lost ends, and the data stay as they are. Restart every client that watches.\n"+
		"If the member is also superseded or damaged, repeat the command to give up its data")
}
