// The only program in the image of the small recordings. It has no libc, which would add 1 MB to each of them.
//   journal idle           waits
//   journal cat FILE       prints FILE
//   journal put FILE TEXT  appends TEXT to FILE, and syncs it
//   journal count FILE     appends 000001, 000002, ... to FILE, and prints each line once it is synced; waits if FILE exists
#include <asm/unistd.h>
#include <linux/fcntl.h>

static long call(long number, long a, long b, long c) {
    long result;
    __asm__ volatile("syscall" : "=a"(result) : "a"(number), "D"(a), "S"(b), "d"(c) : "rcx", "r11", "memory");
    return result;
}

static long check(long result) {
    if (result < 0) call(__NR_exit, 1, 0, 0);
    return result;
}

static void append(long file, const char *text) {
    long length = 0;
    while (text[length]) length++;
    if (call(__NR_write, file, (long)text, length) != length) check(-1);
}

static void cat(const char *path) {
    char buffer[4096];
    long file = check(call(__NR_open, (long)path, O_RDONLY, 0));
    for (long length; (length = check(call(__NR_read, file, (long)buffer, sizeof buffer)));)
        check(call(__NR_write, 1, (long)buffer, length));
}

static void put(const char *path, const char *text) {
    long file = check(call(__NR_open, (long)path, O_WRONLY | O_CREAT | O_APPEND, 0644));
    append(file, text);
    check(call(__NR_fsync, file, 0, 0));
}

static void count(const char *path) {
    long file = call(__NR_open, (long)path, O_WRONLY | O_CREAT | O_EXCL, 0644);
    long interval[2] = {0, 20000000};
    char line[] = "000000\n";
    while (file >= 0) {
        for (int digit = 5; ++line[digit] > '9'; digit--) line[digit] = '0';
        append(file, line);
        check(call(__NR_fsync, file, 0, 0));
        append(1, line);
        call(__NR_nanosleep, (long)interval, 0, 0);
    }
}

// The stack holds the number of arguments, then the arguments.
void run(char **stack) {
    const char *command = stack[2];
    if (command[0] == 'p') {
        put(stack[3], stack[4]);
    } else if (command[0] == 'c' && command[1] == 'a') {
        cat(stack[3]);
    } else {
        if (command[0] == 'c') count(stack[3]);
        call(__NR_pause, 0, 0, 0);
    }
    call(__NR_exit, 0, 0, 0);
}

__asm__(".globl _start\n_start: mov %rsp, %rdi\ncall run");
