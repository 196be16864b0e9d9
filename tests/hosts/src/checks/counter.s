# A boot sector that prints eight hexadecimal digits on the serial port each second: a random boot ID, and a counter.
# Both are only in a register, so they survive a live move but not a restart.
        .code16
        rdtsc
        mov %eax, %ebx
        shl $8, %ebx
        xor %bx, %bx
        mov $0x3f8, %dx
        sti
line:   mov $8, %cx
digit:  rol $4, %ebx
        mov %bl, %al
        and $15, %al
        add $48, %al
        cmp $57, %al
        jbe 1f
        add $39, %al
1:      out %al, %dx
        loop digit
        mov $10, %al
        out %al, %dx
        inc %bx
        mov $18, %cx
2:      hlt
        loop 2b
        jmp line
        .org 510
        .word 0xaa55
