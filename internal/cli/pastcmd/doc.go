// Package pastcmd has the commands that make backups and read the past. The packages in internal/past do their work.
package pastcmd
