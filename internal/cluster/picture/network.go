package picture

import (
	"cmp"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file reports what lies between the machines: their ports, and their clocks.

// unreachable says who has failed to connect to one of the machine's ports, and how. The text is "" if nobody has.
func (m *Machine) unreachable(of func(Observation) Port) (text string, failed Port) {
	var from []string
	for _, s := range m.Seen {
		// Observers may fail in different ways. The text speaks only for those that agree with the first.
		if port := of(s); port.fails() && s.by != m.Name && (!failed.fails() || port.Reach == failed.Reach) {
			failed, from = port, append(from, cmp.Or(s.by, "this command"))
		}
	}
	if len(from) == 0 {
		return "", failed
	}
	address := failed.Address
	if host, _, _ := net.SplitHostPort(address); failed.IP != "" && failed.IP != host {
		address += " (" + failed.IP + ")"
	}
	from = slices.Compact(slices.Sorted(slices.Values(from)))
	return fmt.Sprintf("%s cannot reach %s at %s: %s", remedy.List(from), m.Name, address, failures[failed.Reach]), failed
}

// reportPorts finds a machine that runs, and that others cannot reach.
func (j *judge) reportPorts(m *Machine) {
	if m.anyObservation(func(s Observation) bool { return s.TooOld }) {
		j.add(m, condition.MemberAway, "the other members refuse "+m.Name+", because it "+release.ErrTooOld.Error(), remedy.Do(remedy.Upgrade()))
	}
	if m.State() < Runs || m.Leaving() {
		return
	}
	// A server binds its peer port late in its start.
	starting := m.Overview == nil && (m.Self == nil || m.Self.Waits != "" && !m.Self.Spare)
	reported := j.reportPort(m, func(s Observation) Port {
		if s.Connected || starting && s.Peer.Reach == Refused && !s.Runs { // the observer itself reports a connection that is the last
			return Port{}
		}
		return s.Peer
	})
	// A firewall may admit only the clients to the client port. So one connection from another machine is enough.
	reached := m.Overview != nil && m.Error == "" && !m.Local || m.anyObservation(func(s Observation) bool { return s.Client.Reach == Open })
	if listens := m.Self != nil && m.Self.Waits == ""; listens && !reached && !reported {
		j.reportPort(m, func(s Observation) Port { return s.Client })
	}
}

// reportPort advises to open a port only if the machine has that address, and listens there. Only a filter on the way can then be the cause.
func (j *judge) reportPort(m *Machine, of func(Observation) Port) (reported bool) {
	text, failed := m.unreachable(of)
	if text == "" {
		return false
	}
	host, number, _ := net.SplitHostPort(failed.Address)
	isPeerPort := m.anyObservation(func(s Observation) bool { return s.Peer.Address == failed.Address })
	ip, own := net.ParseIP(cmp.Or(failed.IP, host)), m.addresses()
	var plan remedy.Plan
	switch {
	case failed.Reach == Foreign, ip == nil, len(own) == 0 && net.ParseIP(host) == nil: // the name may lead elsewhere
	case len(own) > 0 && !ip.IsLoopback() && !slices.Contains(own, ip.String()):
		text += ". " + m.Name + " runs, and has the address " + strings.Join(own, " and ")
	case isPeerPort && m.Self != nil && len(m.Self.PeerPorts) > 0 && !slices.Contains(m.Self.PeerPorts, number):
		text += ". " + m.Name + " runs, and listens for members on port " + remedy.List(m.Self.PeerPorts)
	default:
		text += ". " + m.Name + " runs"
		plan = remedy.Do(remedy.Open(failed.Address, "the other machines").Noting("A firewall on either side can block them"))
	}
	j.add(m, condition.URLUnusable, text, plan)
	return true
}

// addresses returns the machine's own addresses, or else those from which it has called.
func (m *Machine) addresses() (all []string) {
	if m.Self != nil && len(m.Self.Addresses) > 0 {
		return m.Self.Addresses
	}
	for _, s := range m.Seen {
		if s.CallsFrom != "" && !slices.Contains(all, s.CallsFrom) {
			all = append(all, s.CallsFrom)
		}
	}
	return all
}

// reportCopy finds calls with a machine's key that do not come from that machine, as after the cloning of a virtual machine.
func (j *judge) reportCopy(m *Machine) {
	if j.reports(m, condition.NoLeader) { // it then calls the others itself, perhaps through a router that replaces its address
		return
	}
	for _, s := range m.Seen {
		host, _, _ := net.SplitHostPort(s.Peer.Address)
		if s.Self == nil || !s.Connected || !slices.Contains(s.Self.Addresses, host) { // behind NAT a machine calls from a foreign address
			continue
		}
		if from := net.ParseIP(s.CallsFrom); from != nil && !from.IsLoopback() && !slices.Contains(s.Self.Addresses, s.CallsFrom) {
			text := fmt.Sprintf("a server with the key of %s has called %s from %s, while %[1]s itself runs at %[4]s", m.Name, s.by, s.CallsFrom, host)
			j.add(m, condition.RivalCluster, text, remedy.If("that is a copy of "+m.Name, remedy.StopOther("the server at "+s.CallsFrom)))
			return
		}
	}
}

const (
	// clockSlack is the difference between two readings that a survey may cause by itself.
	clockSlack = 2 * time.Minute
	// notableSkew is the difference from which a clock is worth a note.
	notableSkew = 10 * time.Minute
)

// reportClock finds a machine whose clock is so far behind that the certificate which it signs has expired for the others.
func (j *judge) reportClock(m *Machine) {
	if m.Self == nil || m.Self.Now.IsZero() {
		return
	}
	var others []time.Time
	if !m.Local {
		others = append(others, j.Now)
	}
	for _, other := range j.Machines {
		if other != m && other.Self != nil && !other.Self.Now.IsZero() && (m.Local || !other.Local) {
			others = append(others, other.Self.Now)
		}
	}
	if len(others) == 0 {
		return
	}
	// The witnesses must agree. Of the clocks on one side of this one, the nearest counts.
	earliest, latest := slices.MinFunc(others, time.Time.Compare), slices.MaxFunc(others, time.Time.Compare)
	switch ends := m.Self.CertificateEnds; {
	case !ends.IsZero() && m.Self.Now.Before(ends) && earliest.After(ends):
		text := fmt.Sprintf("the clock of %s is %s behind, so the certificate that it has signed for itself has expired for its clients. That clock shows %s",
			m.Name, human.Roughly(earliest.Sub(m.Self.Now)), m.Self.Now.UTC().Format(time.DateOnly))
		j.add(m, condition.CertificateExpiring, text, remedy.Do(remedy.SetClock().On(m.Name).Noting("The server then renews the certificate by itself")))
	case earliest.Sub(m.Self.Now) > notableSkew:
		j.Notes = append(j.Notes, fmt.Sprintf("The clock of %s is %s behind the others.", m.Name, human.Roughly(earliest.Sub(m.Self.Now))))
	case m.Self.Now.Sub(latest) > notableSkew && len(others) > 1:
		j.Notes = append(j.Notes, fmt.Sprintf("The clock of %s is %s ahead of the others.", m.Name, human.Roughly(m.Self.Now.Sub(latest))))
	}
}
