package healthcmd

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/installed"
	"github.com/keelson-io/keelson/internal/cli/resolve"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/status/picture"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/internal/status/survey"
)

// This file gathers the picture. If no server answers at a client port, it looks at this machine, and asks the others with its key.

// collect returns the status. If no server answers, that is a status too.
func (c *statusCommand) collect(ctx context.Context, p *command.Program) (*storeStatus, error) {
	c.client.NeedsLeaderToLogIn = true
	e := survey.Begin(p.Machine)
	o, err := c.client.Survey()
	waiting, waits := errors.AsType[resolve.WaitingError](err)
	switch {
	case waits:
		c.askThrough(ctx, p, e, waiting.Server)
		addService(ctx, p, e, waiting.Server)
		return newStatus(picture.Compose(*e), c.client.ConnectionFlags()), ctx.Err()
	case errors.Is(err, resolve.ErrNoServer) && c.askStopped(ctx, p, e):
		return newStatus(picture.Compose(*e), c.client.ConnectionFlags()), ctx.Err()
	case errors.Is(err, resolve.ErrNoServer):
		return nil, errors.New(absence(ctx, p, err.Error()))
	case err != nil:
		return nil, err
	}
	if err = survey.AsClient(ctx, e, o.WithEtcd()); err != nil {
		return c.explainSilence(ctx, p, e, err), ctx.Err()
	}
	c.addRunningService(ctx, p, e)
	return newStatus(picture.Compose(*e), o.Flags), nil
}

// explainSilence returns the status of a store whose servers have not answered. It may look at this machine even if an endpoint is given,
// as it is in the chart's pod. But it uses the machine's key only in place of the credentials of --local.
func (c *statusCommand) explainSilence(ctx context.Context, p *command.Program, e *picture.Evidence, silence error) *storeStatus {
	var note string
	client := &c.client
	if m, err := resolve.For(p.Flags).Search(); err == nil {
		server := m.At(client.EndpointList())
		switch {
		case server != nil && (client.FoundLocal() || server.Waits()):
			c.askThrough(ctx, p, e, server)
		case server != nil:
			e.Here = hereOf(server)
		case len(m.Servers) == 0 && !client.NamesEndpoints() && c.askStopped(ctx, p, e):
			return newStatus(picture.Compose(*e), []string{"--local"})
		}
		switch {
		case client.FoundLocal() && !client.VerifiesLocal(), server != nil && server.Waits():
		case len(m.Servers) == 1:
			line := remedy.Words(append([]string{"keelson", "status"}, client.LocalFlags(m.Servers[0])...))
			note = fmt.Sprintf("To ask %v on this machine, run:\n  %s", m.Servers[0], line)
		case len(m.Servers) == 0 && !client.NamesEndpoints():
			note = absence(ctx, p, m.Absence("endpoints"))
		}
	}
	s := newStatus(picture.Compose(*e), client.ConnectionFlags())
	if e.Here != nil && e.Here.Self.Spare {
		return s
	}
	if e.Here != nil && e.Here.Self.Waits == "" && len(e.Overviews) == 0 { // the error says more than its row
		s.Members, s.doubts = []memberStatus{}, nil
	}
	if s.addSilence(silence); note != "" {
		s.Notes = append(s.Notes, note)
	}
	return s
}

// absence returns the usual words for a machine without a server, unless its package waits to be set up. It adds a fault of the unit.
func absence(ctx context.Context, p *command.Program, usual string) string {
	switch s := installed.FindService(ctx, p); {
	case s == nil:
	case s.IsNew():
		return setUp
	case s.PID != 0: // it runs where the command cannot reach it
		if found := s.Obstacles(ctx, new(installed.Running)); len(found) > 0 {
			return usual + "\nkeelson.service runs, but " + found[0].Text + ".\n" + found[0].Plan.At(remedy.Site{Service: serviceName}).String()
		}
	}
	return usual
}

// askThrough adds a server on this machine that does not answer at its client port.
func (c *statusCommand) askThrough(ctx context.Context, p *command.Program, e *picture.Evidence, server *resolve.Server) {
	e.Here = hereOf(server)
	c.askWithKey(ctx, p, e, server.Settings.PKIDir)
}

// hereOf returns what a server's info file and TLS files say.
func hereOf(server *resolve.Server) *picture.Here {
	self := &picture.Self{Spare: server.Spare, Conditions: server.CurrentConditions(time.Now())}
	if server.Waits() {
		self.Waits = server.Reason
	}
	return &picture.Here{Name: server.Name, Self: self}
}

// askWithKey returns the name of this machine, or "" if the directory cannot be used. The next start reports why.
func (c *statusCommand) askWithKey(ctx context.Context, p *command.Program, e *picture.Evidence, pkiDir string) (name string) {
	if pkiDir == "" {
		return ""
	}
	dir, err := pki.Open(pkiDir, p.Machine)
	if err != nil {
		return ""
	}
	if !dir.Evicted() {
		survey.AsMachine(ctx, e, dir, c.client.SurveyTimeout())
	}
	return dir.Self().Name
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
