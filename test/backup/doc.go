// Package backup tests backups end to end, into a directory and into a real S3 server. Servers under load are killed
// during scheduled backups, and other servers take over. The tests restore the backups and compare them with the original data.
package backup
