// Package pastcmd has the commands that make backups and read the past. The packages in internal/backup do their work.
package pastcmd
