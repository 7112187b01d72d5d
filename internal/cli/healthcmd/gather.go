package healthcmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/flaggroup"
	"github.com/keelson-io/keelson/internal/cli/installed"
	"github.com/keelson-io/keelson/internal/cli/local"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/node/process"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/nameplate"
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
	waiting, waits := errors.AsType[flaggroup.WaitingError](err)
	switch {
	case waits:
		c.askThrough(ctx, p, e, waiting.Server)
		return newStatus(picture.Compose(*e), c.client.ConnectionFlags()), ctx.Err()
	case errors.Is(err, local.ErrNoServer) && c.askStopped(ctx, p, e):
		return newStatus(picture.Compose(*e), c.client.ConnectionFlags()), ctx.Err()
	case err != nil:
		return nil, err
	}
	if err = survey.AsClient(ctx, e, o.WithOlderServers()); err != nil {
		return c.explainSilence(ctx, p, e, err), ctx.Err()
	}
	return newStatus(picture.Compose(*e), o.Flags), nil
}

// explainSilence returns the status of a store whose servers have not answered. It may look at this machine even if an endpoint is given,
// as it is in the chart's pod. But it uses the machine's key only in place of the credentials of --local.
func (c *statusCommand) explainSilence(ctx context.Context, p *command.Program, e *picture.Evidence, silence error) *storeStatus {
	var note string
	client := &c.client
	if m, err := client.SearchMachine(); err == nil {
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
			note = m.Absence()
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

// askThrough adds a server on this machine that does not answer at its client port.
func (c *statusCommand) askThrough(ctx context.Context, p *command.Program, e *picture.Evidence, server *local.Server) {
	e.Here = hereOf(server)
	if server.Settings != nil {
		c.askWithKey(ctx, p, e, server.Settings.PKIDir)
	}
}

// hereOf returns what a server's nameplate and TLS files say.
func hereOf(server *local.Server) *picture.Here {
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
	place, err := installed.At(p, "")
	if err != nil {
		return false
	}
	if state, err := place.State(ctx); err != nil || !state.Stopped() && !state.Failed() {
		return false
	}
	o, err := place.Options()
	invalid, isInvalid := errors.AsType[installed.InvalidError](err)
	if err != nil && !isInvalid || errors.Is(invalid.Cause, fs.ErrPermission) {
		return false
	}
	site := remedy.Site{Name: o.Name, File: o.ConfigFile, Service: "keelson"}
	pkiDir := o.PKIDir
	if isInvalid {
		site.Name, pkiDir = "this machine", place.PKIDir
	}
	if name := c.askWithKey(ctx, p, e, pkiDir); name != "" {
		site.Name, site.Alike = name, true
	}
	e.Here = &picture.Here{Name: site.Name, Site: site}
	if isInvalid {
		e.Here.NextStart = []nameplate.Condition{invalidSettings(invalid, site)}
	} else {
		e.Here.NextStart = slices.Concat(unusableKeys(p, o.PKIDir, site), process.NextStart(ctx, o, site))
	}
	return true
}

func invalidSettings(err installed.InvalidError, site remedy.Site) nameplate.Condition {
	return cannotStart(err.Cause, remedy.Do(remedy.Correct(err.File), remedy.Start()).At(site))
}

func unusableKeys(p *command.Program, pkiDir string, site remedy.Site) []nameplate.Condition {
	if _, err := pki.Open(pkiDir, p.Machine); pkiDir != "" && err != nil && !errors.Is(err, fs.ErrPermission) {
		return []nameplate.Condition{cannotStart(err, remedy.Do(remedy.PutBack(pkiDir), remedy.Start()).At(site))}
	}
	return nil
}

func cannotStart(cause error, plan remedy.Plan) nameplate.Condition {
	name := condition.RestartUnsafe
	return nameplate.Condition{
		Name: string(name), Severity: string(name.Kind().Severity), Text: "the server cannot start: " + cause.Error(), Remedy: plan.String(), Plan: plan.Encode(),
	}
}
