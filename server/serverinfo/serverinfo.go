// Package serverinfo has what a server tells about itself without its store: the server info file, and the parts of a bug report.
package serverinfo

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"os"
	"sync"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
)

// This file has the server info file, in which a server describes itself to the commands on its machine.
//
// The file is JSON in memory, and the server holds it open. Commands reach it through /proc/PID/fd. So it needs no directory and no
// room on a disk, and it vanishes with its process. Linux shows it only to root and to the server's user. On other systems a server
// has no info file.
//
// The file never holds a secret. It only names the files that do.
//
// A reader sees one whole version, because an update replaces the file behind the descriptor. During an update a second descriptor
// exists for a moment. Its file is incomplete, or has the same ID.
//
// Any process can create such a file. Package cmd/cli/resolve decides which ones to trust.

const (
	// Version changes if a reader of the last version would misread the format. A new field needs no new version.
	Version = 1
	// Link is the target of an info file's link in /proc/PID/fd.
	Link = "/memfd:" + fileName + " (deleted)"

	// fileName must not change, because commands and servers of different releases find each other by it.
	fileName = "keelson-nameplate"
)

// Info is the content of the file. Paths are absolute, and as the server sees them.
type Info struct {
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

	// ClientCAFile has the CAs of the clients, if the server asks for certificates.
	ClientCAFile string `json:"client_ca_file,omitempty"`
	// KeyPairs are the server's own.
	KeyPairs         []KeyPair `json:"key_pairs,omitempty"`
	RootPasswordFile string    `json:"root_password_file,omitempty"`

	// Settings is missing only before 0.6. Commands pass over such a server.
	Settings *Settings `json:"settings,omitempty"`

	// Reason says why the server has no endpoints.
	Reason string `json:"reason,omitempty"`
	// Spare is set if the server waits only because its cluster needs no further voter.
	Spare bool `json:"spare,omitempty"`
	// WaitsFor names the condition that Reason quotes, if there is one.
	WaitsFor   string                `json:"waits_for,omitempty"`
	Conditions []condition.Condition `json:"conditions,omitempty"`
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

// File is a server's info file. The zero value shows nothing. It is safe for concurrent use.
type File struct {
	mu    sync.Mutex
	id    string
	file  *os.File
	shown []byte
}

// Show creates the file, or replaces its content. After an error the file is gone, because old content would mislead.
func (f *File) Show(info Info) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.id == "" {
		f.id = rand.Text()
	}
	info.ID = f.id
	info.Version = Version
	data, err := json.Marshal(info)
	if err != nil {
		return err
	}
	if bytes.Equal(data, f.shown) {
		return nil
	}
	if err := f.replace(data); err != nil {
		f.remove()
		return err
	}
	f.shown = data
	return nil
}

// Remove removes the file.
func (f *File) Remove() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.remove()
}

func (f *File) remove() {
	if f.file != nil {
		_ = f.file.Close() // it is only in memory
	}
	f.file = nil
	f.shown = nil
}

// BackupIn returns a Backup with only the fields that show a destination.
func BackupIn(d destination.Destination) Backup {
	s := d.Access().S3.Absolute()
	b := Backup{
		Dir: d.Absolute().Dir(), Endpoint: s.Endpoint, Region: s.Region, Addressing: s.Addressing,
		CredentialsFile: s.CredentialsFile, CAFile: s.CAFile, SSE: s.SSE, SSEKMSKeyID: s.SSEKMSKeyID,
	}
	if d.IsS3() {
		b.Bucket, b.Prefix = d.Bucket()
	} else if d.InBucket() {
		b.URL = d.Setting()
	}
	return b
}

// Destination is the inverse of BackupIn.
func (b Backup) Destination() destination.Destination {
	d, _ := destination.Parse(b.URL) // no destination if this program lacks the scheme
	if b.Dir != "" {
		d = destination.Dir(b.Dir)
	} else if b.Bucket != "" {
		d = destination.S3(b.Bucket, b.Prefix)
	}
	return d.With(destination.Access{S3: destination.S3Settings{
		Endpoint: b.Endpoint, Region: b.Region, Addressing: b.Addressing,
		CredentialsFile: b.CredentialsFile, CAFile: b.CAFile, SSE: b.SSE, SSEKMSKeyID: b.SSEKMSKeyID,
	}})
}
