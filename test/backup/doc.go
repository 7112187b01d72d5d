// Package backup tests backups end to end, with a directory and a real S3 server as targets. Keelson servers under load are killed
// during scheduled backups, and other servers take over. The tests restore the backups and compare them with the original data.
package backup
