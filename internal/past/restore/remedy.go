package restore

import (
	"cmp"
	"path"
	"path/filepath"
	"slices"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/service/condition"
	"github.com/keelson-io/keelson/server/config"
)

// AcceptCommand returns the line for a shell that accepts a loss in the place of these options.
func AcceptCommand(o *config.Options, flags ...string) string {
	return condition.Command(slices.Concat([]string{"keelson", "backup", "accept"}, PlaceFlags(o), flags)...)
}

// SnapshotCommand returns the line for a shell that makes this server's data from a snapshot in its place.
func SnapshotCommand(o *config.Options, b backup.Backup) string {
	file := filepath.Join(Absolute(o.BackupDir), b.Name())
	var flags []string
	if o.BackupDir == "" {
		file = backup.Scheme + path.Join(o.BackupS3Bucket, o.BackupS3Prefix, b.Name())
		flags = accessFlags(*o)
	}
	if b.Encrypted && o.BackupIdentityFile != "" {
		flags = append(flags, "--backup-identity-file="+Absolute(o.BackupIdentityFile))
	}
	flags = append(flags, DataFlags(o)...)
	switch {
	case o.Datastore != "":
	case o.Peers != "":
		flags = append(flags, "--name="+o.Name, "--peers="+o.Peers)
	default:
		flags = append(flags, "--name="+o.Name, "--initial-cluster="+o.InitialCluster, "--initial-cluster-token="+o.InitialClusterToken,
			"--initial-advertise-peer-urls="+o.AdvertisePeerURLs.String())
	}
	words := []string{"keelson", "restore", "--from=" + file}
	return condition.Command(append(words, flags...)...)
}

// SourceFlags returns the flags with which a command reads the server's backups of either kind.
func SourceFlags(o *config.Options) []string {
	if o.BackupDir != "" {
		return []string{"--from=" + Absolute(o.BackupDir)}
	}
	return append([]string{"--from=" + backup.Scheme + path.Join(o.BackupS3Bucket, o.BackupS3Prefix) + "/"}, accessFlags(*o)...)
}

// accessFlags returns the flags that a reader needs to reach the server's bucket.
func accessFlags(o config.Options) []string {
	o.BackupS3SSE, o.BackupS3SSEKMSKeyID = "", ""
	return bucketFlags(&o)
}

// DataFlags returns the flags that lead a command to the server's data. They hold no password.
func DataFlags(o *config.Options) []string {
	if o.Datastore == "" {
		flags := []string{"--data-dir=" + Absolute(o.DataDir)}
		if o.WALDir != "" {
			flags = append(flags, "--wal-dir="+Absolute(o.WALDir))
		}
		return flags
	}
	flags := []string{"--datastore=" + cmp.Or(datastore.PublicURL(o.Datastore), "URL"), "--datastore-name=" + o.DatastoreName}
	if o.DatastorePasswordFile != "" {
		flags = append(flags, "--datastore-password-file="+Absolute(o.DatastorePasswordFile))
	}
	return flags
}

// BuriedRemedy says what to do about a buried snapshot.
func BuriedRemedy(o *config.Options, b backup.Backup) string {
	return "Restore that snapshot if you want its writes. Afterwards, or to give them up, run: " + AcceptCommand(o, "--snapshot="+b.Name())
}

// PlaceFlags returns the flags that lead a command to the server's place for backups.
func PlaceFlags(o *config.Options) []string {
	if o.BackupDir != "" {
		return []string{"--from=" + Absolute(o.BackupDir)}
	}
	url := backup.Scheme + o.BackupS3Bucket + "/" + o.BackupS3Prefix
	flags := []string{"--from=" + url}
	if new(config.Options).SetBackupPlace(url) != nil { // a URL cannot hold every name
		flags = []string{"--backup-s3-bucket=" + o.BackupS3Bucket, "--backup-s3-prefix=" + o.BackupS3Prefix}
	}
	return append(flags, bucketFlags(o)...)
}

// bucketFlags returns the flags that say how to reach the server's bucket.
func bucketFlags(o *config.Options) (flags []string) {
	for _, f := range [][2]string{
		{"endpoint", o.BackupS3Endpoint}, {"region", o.BackupS3Region},
		{"credentials-file", o.BackupS3CredentialsFile}, {"trusted-ca-file", o.BackupS3CAFile},
		{"addressing", o.BackupS3Addressing}, {"sse", o.BackupS3SSE}, {"sse-kms-key-id", o.BackupS3SSEKMSKeyID},
	} {
		if f[1] != "" {
			flags = append(flags, "--backup-s3-"+f[0]+"="+f[1])
		}
	}
	return flags
}

// Absolute returns a path that also holds in the operator's working directory, if it can.
func Absolute(path string) string {
	if abs, err := filepath.Abs(path); err == nil {
		return abs
	}
	return path
}
