package cli

import (
	"context"
	"errors"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/installed"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/cluster/picture"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file brings the service on the command's machine into the picture.

// absence returns the usual words for a machine without a server, unless its package waits to be set up. It adds a fault of the unit.
func absence(ctx context.Context, p *command.Program, usual string) string {
	switch s := installed.FindService(ctx, p); {
	case s == nil:
	case s.IsNew():
		if m, err := resolve.For(p.Flags).Search(); err != nil || !m.HasOthers() {
			return setUp
		}
	case s.PID != 0: // it runs where the command cannot reach it
		if found := s.Obstacles(ctx, new(installed.Running)); len(found) > 0 {
			return usual + "\nkeelson.service runs, but " + found[0].Text + ".\n" + found[0].Advice().At(remedy.Site{Service: serviceName}).String()
		}
	}
	return usual
}

// askStopped adds the server of the package, and what its next start would do. It returns false if there is none, or if it may run.
func (c *statusCommand) askStopped(ctx context.Context, p *command.Program, e *picture.Evidence) bool {
	s := installed.FindService(ctx, p)
	if s == nil || !s.Stopped() && !s.Failed() && !s.Restarting() || errors.Is(s.Unread, installed.ErrNoSettings) || s.IsNew() {
		return false
	}
	site := remedy.Site{Name: "this machine", Service: serviceName}
	if s.Unread == nil {
		site.Name, site.File = s.Options.Name, s.Options.ConfigFile
	}
	if name := c.askWithKey(ctx, p, e, pkiDirOf(s)); name != "" {
		site.Name, site.Alike = name, true
	}
	e.Here = &picture.Here{Name: site.Name, Site: site, NextStart: nextStart(ctx, s, nil, site)}
	if o := &s.Options; s.Unread == nil {
		founders, _ := o.Others() // the next start reports the error
		e.Here.Alone = !o.HasFiles() || o.Peers == "" && len(founders) == 0
		if e.Own != nil { // the record has all machines, and this one
			e.Here.Alone = !o.HasFiles() || len(e.Own.Others) == 1
		}
	}
	return true
}

// addRunningService adds what the next start of the package's server would do, if the command has asked that server.
func (c *statusCommand) addRunningService(ctx context.Context, p *command.Program, e *picture.Evidence) {
	if m, err := resolve.For(p.Flags).Search(); err == nil {
		addService(ctx, p, e, m.At(c.client.EndpointList()))
	}
}

// addService does nothing unless the service runs the given server, which may be nil.
func addService(ctx context.Context, p *command.Program, e *picture.Evidence, server *resolve.Server) {
	if server == nil {
		return
	}
	s := installed.FindService(ctx, p)
	if s == nil || s.PID == 0 || s.PID != server.PID() {
		return
	}
	if e.Here == nil {
		e.Here = &picture.Here{Name: server.Name}
	}
	e.Here.Site = remedy.Site{Name: server.Name, File: s.Options.ConfigFile, Service: serviceName}
	e.Here.NextStart = nextStart(ctx, s, server, e.Here.Site)
}

const serviceName = "keelson"

// pkiDirOf returns the directory with the machine's key, also if the settings no longer name it.
func pkiDirOf(s *installed.Service) string {
	if s.Unread == nil && s.Options.PKIDir != "" {
		return s.Options.PKIDir
	}
	return s.PKIDir
}

// setUp is what the status says of a new package.
const setUp = `No server runs on this machine, and the package's keelson.service has never been set up.
If you have started a server in another way, as with keelson kine or a unit of your own, read the log of that server.
Otherwise, to add this machine to a cluster, run this on a member, and follow its output:
  keelson member invite
To create a new cluster, run:
  keelson init`

// nextStart returns the obstacles for the picture.
func nextStart(ctx context.Context, s *installed.Service, server *resolve.Server, site remedy.Site) (all []condition.Condition) {
	var running *installed.Running
	if server != nil {
		running = &installed.Running{HasData: !server.Waits(), DataDir: server.Settings.DataDir, PKIDir: server.Settings.PKIDir}
	}
	for _, c := range s.Obstacles(ctx, running) {
		c.Plan = c.Plan.At(site)
		all = append(all, c)
	}
	return all
}
