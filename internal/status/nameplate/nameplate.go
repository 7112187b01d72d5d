// Package nameplate lets a server describe itself to the commands on its machine.
//
// The description is JSON in an anonymous file that the server holds open. Others reach that file through /proc/PID/fd. So it needs no
// directory and no room on a disk, and it vanishes with its process. Linux shows it only to root and to the server's user.
// Other systems have no nameplates.
//
//  1. A nameplate has no secret. It only names the files that do.
//  2. A reader sees one whole version, because an update replaces the file behind the descriptor. Meanwhile a second descriptor
//     exists for a moment. Its file is incomplete, or has the same ID.
//
// Any process can make a nameplate. Package internal/cli/local decides which to believe.
package nameplate

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"os"
	"sync"
	"time"
)

const (
	// Version changes if a reader of the last version would misread the format. A new field needs no new version.
	Version = 1
	// Link is the target of a nameplate's link in /proc/PID/fd.
	Link = "/memfd:" + fileName + " (deleted)"

	fileName = "keelson-nameplate"
)

// Text is what a nameplate says. Paths are absolute, and as the server sees them.
type Text struct {
	Version int `json:"version"`
	// ID tells the servers of one process apart. Show sets it, and the version.
	ID   string `json:"id"`
	Name string `json:"name"`
	// ClientURLs are those of the flags, for listening and for advertising.
	ClientURLs []string `json:"client_urls,omitempty"`
	// Endpoints are the bound sockets for gRPC, as URLs with an IP address or a path. A server that waits has none.
	Endpoints []string `json:"endpoints,omitempty"`
	// Host is set for "keelson host". Its only endpoint is the admin socket.
	Host bool `json:"host,omitempty"`

	// ClientCAFile has the authorities of the clients, if the server asks for certificates.
	ClientCAFile string `json:"client_ca_file,omitempty"`
	// KeyPairs are the server's own.
	KeyPairs         []KeyPair `json:"key_pairs,omitempty"`
	RootPasswordFile string    `json:"root_password_file,omitempty"`

	// Settings is missing only before 0.6. Package local passes over such a server.
	Settings *Settings `json:"settings,omitempty"`

	// Reason says why the server has no endpoints.
	Reason string `json:"reason,omitempty"`
	// Spare is set if the server waits only because its cluster needs no further voter.
	Spare bool `json:"spare,omitempty"`
	// WaitsFor names the condition that Reason quotes, if there is one.
	WaitsFor   string      `json:"waits_for,omitempty"`
	Conditions []Condition `json:"conditions,omitempty"`
}

// Settings has the values of the server's flags that commands need too.
type Settings struct {
	// DataDir is set for a store in files, and Database for a store in Postgres. A host and a store in memory have neither.
	DataDir  string    `json:"data_dir,omitempty"`
	WALDir   string    `json:"wal_dir,omitempty"`
	Database *Database `json:"database,omitempty"`
	Peers    string    `json:"peers,omitempty"`
	Backup   Backup    `json:"backup,omitzero"`
	PKIDir   string    `json:"pki_dir,omitempty"`
}

// Database has the flags that begin with --datastore.
type Database struct {
	// URL has no password. It is empty if the server cannot be sure of that.
	URL          string `json:"url,omitempty"`
	Name         string `json:"name"`
	PasswordFile string `json:"password_file,omitempty"`
}

// Backup has the flags that begin with --backup.
type Backup struct {
	Dir             string   `json:"dir,omitempty"`
	Bucket          string   `json:"bucket,omitempty"`
	Prefix          string   `json:"prefix,omitempty"`
	URL             string   `json:"url,omitempty"` // of a scheme other than s3
	Endpoint        string   `json:"endpoint,omitempty"`
	Region          string   `json:"region,omitempty"`
	Addressing      string   `json:"addressing,omitempty"`
	CredentialsFile string   `json:"credentials_file,omitempty"`
	CAFile          string   `json:"ca_file,omitempty"`
	SSE             string   `json:"sse,omitempty"`
	SSEKMSKeyID     string   `json:"sse_kms_key_id,omitempty"`
	IdentityFile    string   `json:"identity_file,omitempty"`
	Recipients      []string `json:"recipients,omitempty"`
	Unencrypted     bool     `json:"unencrypted,omitempty"`
	// Store is the ID of the served store in its continuous backup. A server that waits shows its --backup-store.
	Store string `json:"store,omitempty"`
}

// KeyPair names a certificate and its key.
type KeyPair struct {
	CertFile string `json:"cert_file"`
	KeyFile  string `json:"key_file"`
}

// Condition is a state that needs an operator. See package condition.
type Condition struct {
	Name     string    `json:"name"`
	Severity string    `json:"severity"`
	Since    time.Time `json:"since"`
	Text     string    `json:"text"`
	Remedy   string    `json:"remedy"`
	Command  []string  `json:"command,omitempty"`
	// Plan is for remedy.Decode.
	Plan json.RawMessage `json:"plan,omitempty"`
}

// Plate is a server's nameplate. The zero value shows nothing. It is safe for concurrent use.
type Plate struct {
	mu    sync.Mutex
	id    string
	file  *os.File
	shown []byte
}

// Show puts the nameplate up, or replaces its text. After an error it shows nothing, since an old text would mislead.
func (p *Plate) Show(t Text) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.id == "" {
		p.id = rand.Text()
	}
	t.ID = p.id
	t.Version = Version
	data, err := json.Marshal(t)
	if err != nil {
		return err
	}
	if bytes.Equal(data, p.shown) {
		return nil
	}
	if err := p.replace(data); err != nil {
		p.remove()
		return err
	}
	p.shown = data
	return nil
}

// Remove takes the nameplate down.
func (p *Plate) Remove() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.remove()
}

func (p *Plate) remove() {
	if p.file != nil {
		_ = p.file.Close() // it is only in memory
	}
	p.file = nil
	p.shown = nil
}
