// Package owner keeps root's commands from leaving files that a server of another user cannot use. It knows nothing of the project.
//
// Code that creates files for a server calls this package in place of package os. Temporary files, and files that users name for
// themselves, stay with package os.
//
// # New files
//
// During a command of root, a new file or directory gets the owner and the group of the directory in which it is created. Root's own
// directories and sticky ones, such as /tmp, pass nothing on. Outside of a command, and for other users, OpenFile, CreateTemp, WriteFile and
// Mkdir are those of package os. So a server that runs as root keeps its files.
//
// The file is created with the owner's permissions. So no crash leaves it to root, and a link that the owner has planted leads only to
// files that the owner could write anyway. If that is impossible, root creates the file, and the command ends with a warning. The server
// may be root too, so this is no failure.
//
// # Existing files
//
// The other functions change an existing file. They do not follow a link to it, and refuse a file with a second name. The new owner
// comes from the directory that really holds the file, or from a sibling there. GiveLike and GiveEmptyLike have conditions of their own.
//
// All functions are safe for concurrent use.
package owner
