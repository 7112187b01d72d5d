package process

import (
	"cmp"
	"context"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/server/config"
)

// NextStart is the next start of a service, with the settings that its unit has now. The caller may be a command, which has other
// variables, another working directory, and none of the credentials that systemd passes on.
type NextStart struct {
	Options config.Options
	// File has those settings.
	File string
	// Runs is set while the server runs, and so holds its ports and its data.
	Runs bool
}

// Obstacles returns the reasons for which that start would fail. It runs the steps of a start that read files, and changes nothing.
func (n NextStart) Obstacles(ctx context.Context) []condition.Condition {
	o := &n.Options
	proof := newSettingsProof(*o, Host{})
	if o.PKIDir == "" { // the keeper would make these files anew
		proof.running.ClientTLS, proof.running.PeerTLS = config.TLS{}, config.TLS{}
	}
	err, files := cmp.Or(refuseOthers(*o), refuseUnprotected(o)), []string(nil)
	if err == nil && n.Runs {
		err = checkAddresses(listenURLs(o), listenURLs(o))
	} else if err == nil {
		err = checkAddresses(nil, listenURLs(o))
	}
	if err == nil && !n.Runs && o.PKIDir != "" { // a running keeper reports its files itself
		keeper := keeperOptionsOf(o)
		keeper.Backup, _ = backups.Open(o) // the plan only names it
		if plan, err := pki.CheckStart(keeper); err != nil {
			return restartUnsafe("the next start would fail: "+err.Error(), plan).Against
		}
	}
	for _, step := range proof.steps(o) {
		if err == nil && readsAsService(step.files) {
			err, files = step.run(), step.files
		}
	}
	switch {
	case err != nil:
		unnamed := correctSettings(o).Target
		return restartUnsafe("the next start would fail: "+err.Error(), proof.repair(err, files).Map(func(s remedy.Step) remedy.Step {
			if s.Action == remedy.ActionCorrect && s.Target == unnamed {
				return remedy.Correct(n.File)
			}
			return s
		})).Against
	case !n.Runs && hasFiles(o) && filepath.IsAbs(o.DataDir):
		return directoryProof{Dirs: datastore.Dirs(o)}.prove(ctx, condition.Full).Against
	}
	return nil
}

// readsAsService reports whether a step reads files, and a command sees them as the service does.
func readsAsService(files []string) bool {
	files = slices.DeleteFunc(slices.Clone(files), func(path string) bool { return path == "" })
	return len(files) > 0 && !slices.ContainsFunc(files, func(path string) bool {
		return !filepath.IsAbs(path) || isPipe(path) || strings.HasPrefix(path, "/run/credentials/")
	})
}
