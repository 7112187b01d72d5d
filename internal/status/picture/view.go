package picture

import (
	"encoding/json"
	"time"

	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/internal/status/serverinfo"
)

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
	Spare      bool                   `json:"spare,omitempty"`
	Conditions []serverinfo.Condition `json:"conditions,omitempty"`
	// NoBackup is set if a spare has looked for a backup, and has found none.
	NoBackup *NoBackup `json:"no_backup,omitempty"`
	// Room is set for a spare.
	Room *Room `json:"room,omitempty"`
}

// Settings has those of a server's settings that should be the same on all servers of a store.
type Settings struct {
	// ElectionTimeout and Heartbeat are set for a server that may be a member of a Raft cluster.
	ElectionTimeout time.Duration `json:"election_timeout,omitempty"`
	Heartbeat       time.Duration `json:"heartbeat,omitempty"`
	MaxRequestBytes uint          `json:"max_request_bytes,omitempty"`
	MaxTxnOps       uint          `json:"max_txn_ops,omitempty"`
	// Founds is set if the server has peers, with which it would found a cluster.
	Founds         bool `json:"founds,omitempty"`
	RestoreIfEmpty bool `json:"restore_if_empty,omitempty"`
	// LacksBackupKey is set if the server encrypts its backup, and cannot decrypt it.
	LacksBackupKey bool `json:"lacks_backup_key,omitempty"`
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
	Foreign: "another program responds there",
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
