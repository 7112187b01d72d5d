package healthcmd

import (
	"context"
	"slices"

	"github.com/keelson-io/keelson/internal/cli/installed"
	"github.com/keelson-io/keelson/internal/cli/resolve"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/internal/status/serverinfo"
)

// This file brings the service on the command's machine into the picture.

const serviceName = "keelson"

// pkiDirOf returns the directory with the machine's key, also if the settings no longer name it.
func pkiDirOf(s *installed.Service) string {
	if s.Unread == nil && s.Options.PKIDir != "" {
		return s.Options.PKIDir
	}
	return s.PKIDir
}

// setUp is what the status says of a new package.
const setUp = `Keelson is not set up on this machine. To add it to a cluster, run this on a member, and follow its output:
  keelson member invite
To create a new cluster, run:
  keelson init`

// nextStart returns the obstacles for the picture. For a stopped server, each way ends with its start.
func nextStart(ctx context.Context, s *installed.Service, server *resolve.Server, site remedy.Site) (all []serverinfo.Condition) {
	var running *installed.Running
	if server != nil {
		running = &installed.Running{HasData: !server.Waits(), DataDir: server.Settings.DataDir, PKIDir: server.Settings.PKIDir}
	}
	for _, c := range s.Obstacles(ctx, running) {
		plan := slices.Clone(c.Plan)
		for i, way := range plan {
			if running == nil && !setsUp(way) {
				isRestart := func(s remedy.Step) bool { return s.Action == remedy.ActionRestart }
				plan[i].Steps = append(slices.DeleteFunc(slices.Clone(way.Steps), isRestart), remedy.Start())
			}
		}
		plan = plan.At(site)
		all = append(all, serverinfo.Condition{
			Name: string(c.Name), Severity: string(c.Name.Kind().Severity), Text: c.Text, Remedy: plan.Line(site.Name), Plan: plan.Encode(),
		})
	}
	return all
}

// setsUp reports whether a way ends with keelson init or keelson join, which start the server themselves.
func setsUp(way remedy.Way) bool {
	words := way.Steps[len(way.Steps)-1].Words
	return len(words) > 1 && words[0] == "keelson" && (words[1] == "init" || words[1] == "join")
}
