// Package picture puts together what the machines of a cluster say and see, and turns it into findings.
//
// Each running server describes itself, and reports how it reaches the others: that is its [View]. look.go makes views, and is the only
// file with I/O. Package survey gathers them. [Compose] joins the evidence into a [Picture], and [Picture.Judge] is the one place that
// judges it.
//
//   - The picture has every machine that any source knows: the members, the record of machines, and the endpoints.
//   - A machine is down only if no source has a sign of it. A machine that nobody has looked at is unknown, and not down.
//   - A finding says what was seen, and by whom. It names no cause that nobody has seen.
//   - The store is well only if every machine serves or is a spare, and there is nothing but advice.
//   - No way starts a machine that runs, or stops a voter that the quorum needs: see harm.go.
//
// history.go has the rules for a restore, a rejoin and a recovery.
//
// The judgement reads no clock.
package picture

import (
	"cmp"
	"encoding/json"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
)

// Evidence is what a command has gathered.
type Evidence struct {
	// Now is the command's clock. Its location is that of the times in the findings.
	Now time.Time
	// Overviews are those of the servers that have answered, the best first.
	Overviews []*usagepb.OverviewResponse
	// Asked has the servers that the command has tried at their client ports.
	Asked []Asked
	// Own is the command's own view, if it has a machine's key.
	Own *View
	// Here is the server on the command's machine, if that is known.
	Here *Here
	// Addresses are those of the command's machine.
	Addresses []string
	// Histories are the answers at the peer ports, if the servers were asked there.
	Histories []History
}

// Asked is a server that a command has tried to ask.
type Asked struct {
	// ID is 0 for an endpoint that no server lists.
	ID             uint64
	Name, Endpoint string
	// Error is empty if the server has answered.
	Error string
}

// Here is what a command has found on its own machine.
type Here struct {
	Name string
	// Self is set for a server that runs, and has given no overview.
	Self *Self
	// Alone is set if the settings of a stopped server name no other server with data of its own.
	Alone bool
	// Site and NextStart are for the package's service. NextStart has the reasons for which it would not start.
	Site      remedy.Site
	NextStart []condition.Condition
}

// Picture has every machine of a cluster that any source knows.
type Picture struct {
	Now time.Time
	// Machines are sorted by name.
	Machines []*Machine
	// Overviews are those of the machines, the best first.
	Overviews []*usagepb.OverviewResponse
	// Shared is set if the servers share a database.
	Shared bool
	// Histories are in the order of the peers. A name occurs twice if a member's URL differs from that in --peers.
	Histories []History
}

// Role is what a machine does in its cluster. Scripts read it in the JSON of keelson status.
type Role string

// A server on Postgres is a voter, and one of them is the leader.
const (
	Leader  Role = "leader"
	Voter   Role = "voter"
	Learner Role = "learner"
	Spare   Role = "spare"
	Waiting Role = "waiting"
	NoRole  Role = "unknown"
)

// State is how far a machine works.
type State int

const (
	// Unknown is for a machine that has not answered, and that no other machine has looked at.
	Unknown State = iota
	// Down is for a machine of which no source has a sign.
	Down
	// Hangs is for a machine that accepts connections, and answers nobody.
	Hangs
	// Runs is for a machine that has shown a sign of life, but has given no overview.
	Runs
	// Answers is for a machine whose overview is in the picture.
	Answers
)

// Machine is all that is known of one machine.
type Machine struct {
	Asked
	Role Role
	// Overview is nil unless the machine has answered the command. Self is nil if no source has it.
	Overview *usagepb.OverviewResponse
	Self     *Self
	// Seen has the observations of the machine by the others.
	Seen []Observation
	// Local is set for the command's own machine. Stopped is set if the command has seen there that the server does not run.
	Local   bool
	Stopped *Here
	// Leads is set if the machine has just confirmed a request of another server, as its leader.
	Leads bool
	// NextStart is that of Here.
	NextStart []condition.Condition
}

// Compose joins the evidence.
func Compose(e Evidence) *Picture {
	p := &Picture{Now: e.Now, Overviews: e.Overviews, Histories: e.Histories}
	for _, a := range e.Asked {
		p.Machines = append(p.Machines, &Machine{Asked: a})
	}
	var views []*View
	for _, o := range e.Overviews {
		p.Shared = p.Shared || o.SharedDatabase
		m := p.withID(o.GetResponder().GetMemberId(), o.GetResponder().GetName())
		m.Overview = o
		if v := DecodeView(o.View); v != nil {
			m.Self = v.Self
			views = append(views, v)
		}
	}
	if len(e.Overviews) > 0 {
		for _, s := range e.Overviews[0].Servers {
			m := p.withID(s.MemberId, s.Name)
			m.Role = roleOf(s)
			m.Leads = s.Leader && !p.Shared && health.Serves(e.Overviews[0])
		}
	}
	if e.Own != nil {
		views = append(views, e.Own)
	}
	for _, v := range views {
		p.addView(v)
	}
	for _, h := range e.Histories {
		m := p.find(h.Name, "")
		m.Seen = append(m.Seen, Observation{Name: h.Name, Peer: h.Port, Runs: h.State != nil})
	}
	p.addHere(e)
	for _, m := range p.Machines {
		m.Role = cmp.Or(m.Role, m.roleOutsideMembers(p))
	}
	slices.SortStableFunc(p.Machines, func(a, b *Machine) int { return cmp.Compare(a.Name, b.Name) })
	return p
}

func roleOf(s *usagepb.Server) Role {
	switch {
	case s.Learner:
		return Learner
	case s.Leader:
		return Leader
	}
	return Voter
}

func (m *Machine) roleOutsideMembers(p *Picture) Role {
	switch {
	case m.Self != nil && m.Self.Spare:
		return Spare
	case m.Self != nil && m.Self.Waits != "":
		return Waiting
	case m.ID != 0, p.Shared && m.Recorded():
		return Voter
	}
	return NoRole
}

func (p *Picture) withID(id uint64, name string) *Machine {
	if i := slices.IndexFunc(p.Machines, func(m *Machine) bool { return m.ID == id }); i >= 0 {
		return p.Machines[i]
	}
	m := &Machine{Asked: Asked{ID: id, Name: health.ServerName(name, id)}}
	p.Machines = append(p.Machines, m)
	return m
}

// Named returns a machine, or nil.
func (p *Picture) Named(name string) *Machine {
	if i := slices.IndexFunc(p.Machines, func(m *Machine) bool { return m.Name == name }); i >= 0 {
		return p.Machines[i]
	}
	return nil
}

// find returns the machine of a name, and adds it if it is new. An endpoint that no server lists may turn out to be that machine.
func (p *Picture) find(name, clientURL string) *Machine {
	if i := slices.IndexFunc(p.Machines, func(m *Machine) bool { return m.ID == 0 && clientURL != "" && m.Name == clientURL }); i >= 0 {
		if p.Named(name) == nil {
			p.Machines[i].Name = name
		} else {
			p.Machines = slices.Delete(p.Machines, i, i+1)
		}
	}
	m := p.Named(name)
	if m == nil {
		m = &Machine{Asked: Asked{Name: name}}
		p.Machines = append(p.Machines, m)
	}
	m.Endpoint = cmp.Or(m.Endpoint, clientURL)
	return m
}

func (p *Picture) addView(v *View) {
	for _, s := range v.Others {
		m := p.find(s.Name, s.ClientURL)
		m.Self = cmp.Or(m.Self, s.Self)
		s.by = v.Observer
		m.Seen = append(m.Seen, s)
	}
}

func (p *Picture) addHere(e Evidence) {
	for _, m := range p.Machines {
		// One address in common proves nothing: many machines have the same one on a bridge for containers.
		sameAddresses := m.Self != nil && len(e.Addresses) > 0 && slices.Equal(m.Self.Addresses, e.Addresses)
		m.Local = sameAddresses || e.Own != nil && e.Own.Observer == m.Name
	}
	here := e.Here
	if here == nil {
		return
	}
	m := p.find(here.Name, "")
	m.Local, m.NextStart = true, here.NextStart
	m.Self = cmp.Or(m.Self, here.Self)
	if m.Self == nil && m.Overview == nil {
		m.Stopped = here
	}
}

func (m *Machine) anyObservation(holds func(Observation) bool) bool {
	return slices.ContainsFunc(m.Seen, holds)
}

// Recorded reports whether keelson init or keelson join has recorded the machine.
func (m *Machine) Recorded() bool {
	return m.anyObservation(func(s Observation) bool { return s.Recorded })
}

// Leaving reports whether the machine's eviction has begun.
func (m *Machine) Leaving() bool {
	return m.anyObservation(func(s Observation) bool { return s.Leaving })
}

// State returns Down only if no source has a sign of the machine. Otherwise a plan could replace a machine that is only cut off from one
// observer.
func (m *Machine) State() State {
	switch {
	case m.Overview != nil:
		return Answers
	case m.Stopped != nil:
		return Down
	case m.Leads, m.Self != nil && m.Self.Waits != "", m.anyObservation(func(s Observation) bool { return s.Runs }):
		return Runs
	case m.anyObservation(func(s Observation) bool { return s.Connected && s.forMachines().Reach != Refused }): // a killed server seems connected for a moment
		return Runs
	case m.anyObservation(func(s Observation) bool { return s.forMachines().Reach == Open }):
		return Hangs
	case m.Self != nil: // only its info file has told
		return Runs
	case m.anyObservation(func(s Observation) bool { return s.forMachines().fails() }):
		return Down
	}
	return Unknown
}

// forMachines returns the port at which the other machines call.
func (s Observation) forMachines() Port { return cmp.Or(s.Peer, s.Client) }

// awaySince returns the earliest time at which another machine missed this one, by the command's clock. It is zero if that is unknown.
func (p *Picture) awaySince(m *Machine) (since time.Time) {
	for _, s := range m.Seen {
		observer := p.Named(s.by)
		if s.AwaySince.IsZero() || observer == nil || observer.Self == nil {
			continue
		}
		if at := s.AwaySince.Add(p.clockError(observer.Self)); since.IsZero() || at.Before(since) {
			since = at
		}
	}
	return since
}

// clockError returns how far a machine's clock is behind the command's. It ignores a difference that the survey itself may have caused.
func (p *Picture) clockError(s *Self) time.Duration {
	if behind := p.Now.Sub(s.Now); !s.Now.IsZero() && behind.Abs() > clockSlack {
		return behind
	}
	return 0
}

// names returns the names of the machines for which holds is true.
func (p *Picture) names(holds func(*Machine) bool) (all []string) {
	for _, m := range p.Machines {
		if holds(m) {
			all = append(all, m.Name)
		}
	}
	return all
}

// site returns how a machine's server is run. Without word from that machine, it is taken to be run like the others.
func (p *Picture) site(m *Machine) remedy.Site {
	switch {
	case m.Self != nil && m.Self.Site.Name != "":
		return m.Self.Site
	case m.Stopped != nil:
		return m.Stopped.Site
	}
	var site remedy.Site
	if i := slices.IndexFunc(p.Machines, func(other *Machine) bool { return other.Self != nil && other.Self.Site.Alike }); i >= 0 {
		site = p.Machines[i].Self.Site
	}
	site.Name = m.Name
	return site
}

// version is that of a view's JSON. A new field needs no new version.
const version = 1

// View is what one machine knows of itself and of the others.
type View struct {
	Version int `json:"version"`
	// Observer is the name of the machine.
	Observer string `json:"observer"`
	// Self is nil in the view of a command.
	Self   *Self         `json:"self,omitempty"`
	Others []Observation `json:"others,omitempty"`
}

// Self is what a running server says about itself. The overview has the rest, if the server serves.
type Self struct {
	Now time.Time `json:"now,omitzero"`
	// Addresses are the IP addresses of the machine, without those of the loopback interface.
	Addresses []string `json:"addresses,omitempty"`
	// CertificateEnds is set if the server signs its own certificate, by its own clock.
	CertificateEnds time.Time   `json:"certificate_ends,omitzero"`
	Site            remedy.Site `json:"site,omitzero"`
	// Database names the database and the schema with which a server on Postgres works now.
	Database string    `json:"database,omitempty"`
	Settings *Settings `json:"settings,omitempty"`
	// PeerPorts are the ports on which the server listens for members.
	PeerPorts []string `json:"peer_ports,omitempty"`
	// Waits says why the server has no client port. It is empty if the server serves.
	Waits string `json:"waits,omitempty"`
	// Spare is set if the server waits only because the cluster needs no further voter.
	Spare      bool                  `json:"spare,omitempty"`
	Conditions []condition.Condition `json:"conditions,omitempty"`
	// NoBackup is set if a spare has looked for a backup, and has found none.
	NoBackup *NoBackup `json:"no_backup,omitempty"`
	// Room is set for a spare.
	Room *Room `json:"room,omitempty"`
}

// Settings has those of a server's settings that should be the same on all servers of a store.
type Settings struct {
	// ElectionTimeout is set for a server that may be a member of a Raft cluster.
	ElectionTimeout time.Duration `json:"election_timeout,omitempty"`
	// Heartbeat is read only by commands of 0.6, which would otherwise advise an interval of 0.
	Heartbeat       time.Duration `json:"heartbeat,omitempty"`
	MaxRequestBytes uint          `json:"max_request_bytes,omitempty"`
	MaxTxnOps       uint          `json:"max_txn_ops,omitempty"`
	// Founds is set if the server has peers, with which it would found a cluster.
	Founds         bool `json:"founds,omitempty"`
	RestoreIfEmpty bool `json:"restore_if_empty,omitempty"`
}

// Room describes the disk on which a spare would keep its data.
type Room struct {
	Dir   string `json:"dir"`
	Free  int64  `json:"free"`
	Total int64  `json:"total"`
}

// NoBackup says where a spare has looked.
type NoBackup struct {
	// Place is empty if the spare's settings have no destination.
	Place string `json:"place,omitempty"`
}

// Observation is what an observer has found out about another machine.
type Observation struct {
	Name string `json:"name"`
	// Recorded is set for a machine in the record of keelson init and keelson join. Leaving is set if its eviction has begun.
	Recorded bool `json:"recorded,omitempty"`
	Leaving  bool `json:"leaving,omitempty"`
	// ClientURL is set for a recorded machine.
	ClientURL string `json:"client_url,omitempty"`
	// Peer is the port for the other machines, and Client the one for clients. A server on Postgres has only the second.
	Peer   Port `json:"peer,omitzero"`
	Client Port `json:"client,omitzero"`
	// Connected is set if the observer works with the machine now: as a member, or through the shared database.
	Connected bool `json:"connected,omitempty"`
	// TooOld is set if the observer refuses the machine because of its release.
	TooOld bool `json:"too_old,omitempty"`
	// Runs is set if the machine has answered the observer, or has called it just now.
	Runs bool `json:"runs,omitempty"`
	// CallsFrom is the IP address from which a server with the machine's key has just called.
	CallsFrom string `json:"calls_from,omitempty"`
	// AwaySince is when the observer first missed the machine, by the observer's clock. It is zero if that is unknown.
	AwaySince time.Time `json:"away_since,omitzero"`
	// Self is the machine's answer.
	Self *Self `json:"self,omitempty"`

	by string // the observer
}

// Port is the result of a new connection.
type Port struct {
	// Address is a host and a port.
	Address string `json:"address,omitempty"`
	Reach   Reach  `json:"reach,omitempty"`
	// IP is the address that the host stands for, if that is known.
	IP string `json:"ip,omitempty"`
}

// Reach says what became of a new connection. It is empty if none was tried, or if the result means nothing.
type Reach string

// These values are sent.
const (
	Open Reach = "open"
	// Refused means that the machine is there, and that nothing listens or a firewall rejects the connection.
	Refused Reach = "refused"
	// Silent means that the machine is off, or that a firewall drops the connection.
	Silent  Reach = "silent"
	NoRoute Reach = "no_route"
	NoName  Reach = "no_name"
	// NoDNS means that no name server has responded in time. A slow one looks the same, so that alone is no failure.
	NoDNS Reach = "no_dns"
	// Foreign means that a program without the machine's key has answered.
	Foreign Reach = "foreign"
)

var failures = map[Reach]string{
	Refused: "the connection is refused",
	Silent:  "nothing responds there",
	NoRoute: "no route leads there",
	NoName:  "DNS gives no address for that name",
	Foreign: "a program without the key of that machine responds there",
}

func (p Port) fails() bool { return failures[p.Reach] != "" }

// Encode returns the view's JSON.
func (v View) Encode() []byte {
	v.Version = version
	data, _ := json.Marshal(v) // only a clock beyond the year 9999 fails, and that machine is then unknown
	return data
}

// DecodeView returns nil if there is no view, or one of a later version.
func DecodeView(data []byte) *View {
	v := new(View)
	if json.Unmarshal(data, v) != nil || v.Version != version {
		return nil
	}
	return v
}
