package healthcmd

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/cli/flaggroup"
	"github.com/keelson-io/keelson/internal/cli/local"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// This file has what the machine knows about a server that does not answer.

// statusIfWaiting turns the error of a server that waits into its status. It returns other errors as they are.
func statusIfWaiting(client *flaggroup.Client, err error) (*storeStatus, error) {
	waiting, ok := errors.AsType[flaggroup.WaitingError](err)
	if !ok {
		return nil, err
	}
	s := emptyStatus()
	s.addLocal(waiting.Server, client.ConnectionFlags())
	return s, nil
}

// explainSilence completes the status of a store whose servers have not answered. It connects to nothing.
// So it may look even if an endpoint is given, as it is in the chart's pod.
func explainSilence(client *flaggroup.Client, s *storeStatus) *storeStatus {
	m, err := client.SearchMachine()
	if err != nil {
		return s
	}
	server := m.At(client.EndpointList())
	if server != nil {
		s.addLocal(server, client.ConnectionFlags())
	}
	switch {
	case client.FoundLocal() && !client.VerifiesLocal(), server != nil && server.Waits():
	case len(m.Servers) == 1:
		line := condition.Command(append([]string{"keelson", "status"}, client.LocalFlags(m.Servers[0])...)...)
		s.Notes = append(s.Notes, fmt.Sprintf("To ask %v on this machine, run: %s", m.Servers[0], line))
	case len(m.Servers) == 0 && !client.NamesEndpoints():
		s.Notes = append(s.Notes, m.Absence())
	}
	return s
}

// addLocal adds what a server's nameplate and TLS files say, except for advice.
func (s *storeStatus) addLocal(server *local.Server, flags []string) {
	why := server.Reason
	all := server.CurrentConditions(time.Now())
	for _, c := range all {
		s.Conditions = slices.DeleteFunc(s.Conditions, func(known conditionLine) bool { return string(known.Name) == c.Name })
	}
	for _, c := range all {
		e := health.Entry{
			Name: condition.Name(c.Name), Severity: condition.Severity(c.Severity), Since: c.Since,
			Servers: []string{server.Name}, Text: c.Text, Remedy: c.Remedy, Command: c.Command, Plan: remedy.Decode(c.Plan, c.Remedy, c.Command),
		}
		if e.Severity == condition.Advice {
			continue
		}
		s.addConditions([]health.Entry{e}, flags)
		if c.Name == server.WaitsFor || server.WaitsFor == "" && reason.OlderWaitsFor(why, c.Text) {
			why = "it waits until " + c.Name + " has ended"
		}
	}
	if server.Waits() {
		s.Members = append(s.Members, memberStatus{Name: server.Name, Role: "waiting"})
		s.Notes = append(s.Notes, fmt.Sprintf("%s does not serve yet: %s.", server.Name, why))
	}
}
